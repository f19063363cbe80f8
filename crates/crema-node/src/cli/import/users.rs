//! The users of a server. Each is its name and its rules, with the hashes of its passwords.

use super::server::Server;
use super::{Done, counted};
use crate::cli::text::say;
use crate::import::client::Value;
use crate::import::input::shown;
use crate::users::user::words;
use crate::users::{DEFAULT, User};

/// Unless they are wanted, it only says that they exist.
pub(super) fn of_server(server: &Server, are_wanted: bool) -> Done<Vec<Vec<u8>>> {
    let lines = server.call(&[b"ACL", b"LIST"]).and_then(Value::array);
    let lines = if are_wanted { lines.map_err(|error| server.failure(error))? } else { lines.unwrap_or_default() };
    let mut users =
        Vec::from_iter(lines.into_iter().filter_map(|line| Some(line.text().ok()?.strip_prefix(b"user ")?.to_vec())));
    if !are_wanted {
        if let others @ 1.. = users.iter().filter(|user| words(user).next() != Some(DEFAULT)).count() {
            say(format!(
                "The server has {} beside default, which --users imports.",
                counted(others as u64, "user", "users")
            ));
        }
        return Ok(Vec::new());
    }
    users.retain(|user| {
        let name = words(user).next().unwrap_or_default();
        let why = match User::new(name).and_then(|new| new.changed(words(user).skip(1))) {
            _ if name == DEFAULT => "the cluster keeps its own. For the same password, set requirepass_file".to_owned(),
            Ok(user) if user.is_open() => "it has no password. Create it with ACL SETUSER if you want that".to_owned(),
            Ok(_) => return true,
            Err(error) => error.to_string(),
        };
        say(format!("The user {} is left out: {why}.", shown(name)));
        false
    });
    Ok(users)
}
