//! Matches on operations, made from the list in `op.rs`.

/// Defines [`Op`](crate::Op) from a list of wire code, first cluster version, kind, name and type of each operation.
///
/// | kind | what the type must have |
/// |---|---|
/// | `read` | `key` and `read(entry)`: reads one key. Other threads can answer it, too. |
/// | `timed` | `key` and `read(entry, clock)`: as `read`, but the reply depends on time |
/// | `list` | `list(view, budget)`: reads many keys |
/// | `write` | `write(state, budget)`: can change the state |
///
/// Three clauses follow the type. They have no defaults, so a new operation cannot omit one.
///
/// | clause | meaning |
/// |---|---|
/// | `on key`, `on slot` | The field with this name decides which shard executes it. |
/// | `on scope` | The type's `scope()` decides. |
/// | `checks content` | `check()` checks what the scope does not cover. It returns the bytes of values and patterns. |
/// | `checks nothing` | The scope covers everything. |
/// | `returns value`, `returns no_value` | Whether the reply can be a stored value. |
/// | `returns either` | The type's `returns_value()` decides. |
macro_rules! operations {
    ($(
        $code:literal since $version:literal $kind:ident $name:ident($of:ty)
        on $scope:ident, checks $checks:ident, returns $returns:ident;
    )*) => {
        /// One operation on one shard. It borrows keys and values.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[allow(missing_docs, reason = "each is described at its type")]
        #[non_exhaustive]
        pub enum Op<'a> {
            $($name($of),)*
        }

        #[cfg(test)]
        pub(crate) const VERSIONS_OF_CODES: &[u32] = &[$($version),*];

        $(impl<'a> From<$of> for Op<'a> {
            fn from(op: $of) -> Self {
                Op::$name(op)
            }
        })*

        #[allow(unused_variables, reason = "not every kind uses everything")]
        impl<'a> Op<'a> {
            fn version_of_code(&self) -> u32 {
                match self {
                    $(Op::$name(_) => const { crate::version::known($version) },)*
                }
            }

            /// Whether the operation must go through the log.
            #[inline]
            pub fn is_write(&self) -> bool {
                match self {
                    $(Op::$name(_) => by_kind!($kind, false, false, false, true),)*
                }
            }

            #[inline]
            pub(crate) fn reads_entry(&self) -> bool {
                match self {
                    $(Op::$name(_) => by_kind!($kind, true, false, false, false),)*
                }
            }

            /// Whether the reply can be a stored value.
            pub fn returns_value(&self) -> bool {
                match self {
                    $(Op::$name(op) => by_clause!(op returns $returns),)*
                }
            }

            #[inline]
            pub(crate) fn scope(&self) -> Scope<'a> {
                match self {
                    $(Op::$name(op) => by_clause!(op on $scope),)*
                }
            }

            /// Checks what the scope does not cover. Returns the bytes of values.
            fn check_values(&self) -> Result<usize, CodecError> {
                match self {
                    $(Op::$name(op) => by_clause!(op checks $checks),)*
                }
            }

            pub(crate) fn encode(&self, out: &mut Vec<u8>) {
                match self {
                    $(Op::$name(op) => {
                        out.push($code);
                        wire::put(out, op);
                    })*
                }
            }

            /// Does not check the content.
            pub(crate) fn decode(bytes: &mut &'a [u8]) -> Result<Self, CodecError> {
                match wire::take::<u32>(bytes)? {
                    $($code => Ok(Op::$name(wire::take(bytes)?)),)*
                    _ => Err(CodecError::Malformed),
                }
            }

            /// The reply of a `read` operation.
            #[inline]
            pub(crate) fn read_entry<'e>(&self, entry: Option<Entry<'e>>) -> Option<Result<ReplyRef<'e>, OpError>> {
                match self {
                    $(Op::$name(op) => by_kind!($kind, Some(op.read(entry)), None, None, None),)*
                }
            }

            pub(crate) fn read(&self, view: View<'_>, budget: &mut Budget) -> Result<Reply, Unread> {
                match self {
                    $(Op::$name(op) => by_kind!(
                        $kind,
                        view.of(self).entry(op.key, |entry| {
                            let bytes = self.scanned_bytes(entry);
                            budget.check_short(bytes)?;
                            budget.touch(bytes);
                            budget.copy(op.read(entry)?)
                        }),
                        view.of(self).entry(op.key, |entry| budget.copy(op.read(entry, view.clock())?)),
                        Ok(op.list(view, budget)?),
                        Err(Unread::Write)
                    ),)*
                }
            }

            pub(crate) fn execute(&self, state: &mut State<'_>, budget: &mut Budget) -> Result<Reply, OpError> {
                state.view().check_locks(self)?;
                let result = match self {
                    $(Op::$name(op) => by_kind!(
                        $kind,
                        self.read(state.view(), budget).or_else(Unread::at_log_time),
                        self.read(state.view(), budget).or_else(Unread::at_log_time),
                        self.read(state.view(), budget).or_else(Unread::at_log_time),
                        op.write(state, budget)
                    ),)*
                };
                state.charge(budget);
                result
            }
        }
    };
}

macro_rules! by_kind {
    (read, $read:expr, $timed:expr, $list:expr, $write:expr) => {
        $read
    };
    (timed, $read:expr, $timed:expr, $list:expr, $write:expr) => {
        $timed
    };
    (list, $read:expr, $timed:expr, $list:expr, $write:expr) => {
        $list
    };
    (write, $read:expr, $timed:expr, $list:expr, $write:expr) => {
        $write
    };
}

macro_rules! by_clause {
    ($op:ident on key) => {
        Scope::Key($op.key)
    };
    ($op:ident on slot) => {
        Scope::Slot($op.slot)
    };
    ($op:ident on scope) => {
        $op.scope()
    };
    ($op:ident checks nothing) => {
        Ok(0)
    };
    ($op:ident checks content) => {
        $op.check()
    };
    ($op:ident returns value) => {
        true
    };
    ($op:ident returns no_value) => {
        false
    };
    ($op:ident returns either) => {
        $op.returns_value()
    };
}
