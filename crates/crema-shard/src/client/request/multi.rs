//! The commands between MULTI and EXEC. None has an effect before [`super::Transaction`] makes one request of them all.

use crema_core::command::{Args, Caller, Command, OwnedArgs, Row, prepare};

/// A connection's transaction before EXEC.
#[derive(Debug, Default)]
pub struct MultiQueue {
    commands: Vec<Queued>,
    db: u8,
    bytes: usize,
    arguments: usize,
    is_spoiled: bool,
}

/// A command that waits for EXEC.
#[derive(Debug)]
pub struct Queued {
    /// Its entry in the table of commands.
    pub row: &'static Row,
    /// With its name.
    pub args: OwnedArgs,
    db: u8,
}

impl Queued {
    /// In the database that was selected for it.
    pub fn prepare(&self, caller: Caller) -> Option<Command<'_>> {
        prepare(self.args.args(), Caller { db: self.db, ..caller }).ok()
    }
}

impl MultiQueue {
    /// For a connection that has selected this database.
    pub fn new(db: u8) -> MultiQueue {
        MultiQueue { db, ..MultiQueue::default() }
    }

    /// The database of the next command.
    pub fn db(&self) -> u8 {
        self.db
    }

    /// The bytes and the arguments of its commands, together with a further one.
    pub fn size_with(&self, args: Args<'_>) -> (usize, usize) {
        let bytes: usize = args.from(0).map(|arg| arg.len() + size_of::<(u32, u32)>()).sum();
        (self.bytes + bytes, self.arguments + args.len())
    }

    /// Of its commands.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// All its memory.
    pub fn held(&self) -> usize {
        self.bytes + self.commands.capacity() * size_of::<Queued>()
    }

    /// Adds a command. If that is a valid SELECT, `selects` is its database. A spoiled queue stores nothing more.
    pub fn push(&mut self, &Command { row, args, .. }: &Command<'_>, selects: Option<u8>) {
        if !self.is_spoiled {
            let queued = Queued { row, args: OwnedArgs::new(args.from(0)), db: self.db };
            self.bytes += queued.args.size() + size_of::<Queued>();
            (self.arguments, self.db) = (self.arguments + args.len(), selects.unwrap_or(self.db));
            self.commands.push(queued);
        }
    }

    /// A command was refused, so none must run. Frees them.
    pub fn spoil(&mut self) {
        *self = MultiQueue { is_spoiled: true, ..MultiQueue::new(self.db) };
    }

    /// Whether EXEC must refuse it.
    pub fn is_spoiled(&self) -> bool {
        self.is_spoiled
    }

    /// In their order.
    pub fn commands(&self) -> &[Queued] {
        &self.commands
    }

    /// What EXEC must run. `None` if it is spoiled.
    pub fn finish(self) -> Option<Vec<Queued>> {
        (!self.is_spoiled).then_some(self.commands)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn push(queue: &mut MultiQueue, line: &str, selects: Option<u8>) {
        let args = OwnedArgs::new(line.split(' ').map(str::as_bytes));
        queue.push(&prepare(args.args(), Caller::default()).ok().unwrap(), selects);
    }

    #[test]
    fn each_command_keeps_the_database_that_was_selected_for_it() {
        let mut queue = MultiQueue::new(3);
        [("get a", None), ("select 5", Some(5)), ("get b", None)]
            .into_iter()
            .for_each(|(line, db)| push(&mut queue, line, db));
        let commands = queue.finish().unwrap();
        let dbs = commands.iter().map(|queued| queued.prepare(Caller::default()).unwrap().caller.db);
        assert_eq!(Vec::from_iter(dbs), [3, 3, 5]);
    }

    #[test]
    fn after_a_refused_command_nothing_is_stored_and_nothing_runs() {
        let mut queue = MultiQueue::new(0);
        push(&mut queue, "set a 1", None);
        queue.spoil();
        push(&mut queue, "set b 1", None);
        assert_eq!(queue.held(), 0);
        assert!(queue.finish().is_none());
    }
}
