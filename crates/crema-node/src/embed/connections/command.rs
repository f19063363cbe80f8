//! Redis commands, as programs write them.

use bytes::Bytes;
use crema_core::command::OwnedArgs;

/// A Redis command, a pipeline or a transaction, for [`DistributedCache::call`](crate::DistributedCache::call).
///
/// ```
/// use crema_node::Command;
///
/// let add = Command::new("ZADD").arg("ranking").arg(7.5).arg("Ada");
/// let both = Command::transaction([add, ["ZCARD", "ranking"].into()]);
/// ```
#[derive(Clone, Debug)]
#[must_use = "a command does nothing until you pass it to `call`"]
pub struct Command(pub(super) Form);

#[derive(Clone, Debug)]
pub(super) enum Form {
    One(Vec<Vec<u8>>),
    Pipeline(Vec<Command>),
    Transaction(Vec<Command>),
}

impl Command {
    /// A command without arguments. A subcommand is the first argument: `Command::new("CONFIG").arg("GET")`.
    pub fn new(name: &str) -> Command {
        Command(Form::One(vec![name.into()]))
    }

    /// Commands that are sent together, and executed in their order. Other clients can come between them. The reply has
    /// one element for each.
    pub fn pipeline<C: Into<Command>>(commands: impl IntoIterator<Item = C>) -> Command {
        Command(Form::Pipeline(commands.into_iter().map(Into::into).collect()))
    }

    /// Like [`Command::pipeline`], but they are executed in one step, as between `MULTI` and `EXEC`. As in Redis, a command
    /// that fails does not undo the others.
    pub fn transaction<C: Into<Command>>(commands: impl IntoIterator<Item = C>) -> Command {
        Command(Form::Transaction(commands.into_iter().map(Into::into).collect()))
    }

    /// Adds an argument. In a pipeline or transaction, its last command gets it.
    pub fn arg(mut self, argument: impl Argument) -> Command {
        self.push(argument.to_bytes());
        self
    }

    /// Adds several arguments.
    pub fn args<A: Argument>(self, arguments: impl IntoIterator<Item = A>) -> Command {
        arguments.into_iter().fold(self, Command::arg)
    }

    fn push(&mut self, word: Vec<u8>) {
        match &mut self.0 {
            Form::One(words) => words.push(word),
            Form::Pipeline(all) | Form::Transaction(all) => _ = all.last_mut().map(|last| last.push(word)),
        }
    }

    pub(crate) fn of_words(words: &[&[u8]]) -> Command {
        Command(Form::One(words.iter().map(|word| word.to_vec()).collect()))
    }

    /// Of a single command. Its name is word 0.
    pub(crate) fn word(&self, index: usize) -> Option<&[u8]> {
        let Form::One(words) = &self.0 else { return None };
        words.get(index).map(Vec::as_slice)
    }

    /// Those of a single command.
    pub(crate) fn words(&self) -> Option<OwnedArgs> {
        let Form::One(words) = &self.0 else { return None };
        Some(OwnedArgs::new(words.iter().map(Vec::as_slice))).filter(|_| !words.is_empty())
    }
}

/// The name and the arguments.
impl<A: Argument, const N: usize> From<[A; N]> for Command {
    fn from(words: [A; N]) -> Command {
        Command(Form::One(Vec::new())).args(words)
    }
}

/// Text, bytes or a number in a [`Command`].
pub trait Argument {
    /// What is sent.
    fn to_bytes(&self) -> Vec<u8>;
}

macro_rules! arguments {
    ($($type:ty),* => |$value:ident| $bytes:expr) => {$(
        impl Argument for $type {
            fn to_bytes(&self) -> Vec<u8> {
                let $value = self;
                $bytes
            }
        }
    )*};
}

arguments!(str, String => |text| text.as_bytes().to_vec());
arguments!([u8], Vec<u8>, Bytes => |bytes| bytes.to_vec());
arguments!(i8, i16, i32, i64, isize, u8, u16, u32, u64, usize => |number| number.to_string().into_bytes());
// With an exponent where that is shorter.
arguments!(f32, f64 => |number| format!("{number:?}").trim_end_matches(".0").into());

impl<const N: usize> Argument for [u8; N] {
    fn to_bytes(&self) -> Vec<u8> {
        self.to_vec()
    }
}

impl<A: Argument + ?Sized> Argument for &A {
    fn to_bytes(&self) -> Vec<u8> {
        (**self).to_bytes()
    }
}
