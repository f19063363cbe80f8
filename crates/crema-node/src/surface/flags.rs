//! Commands and flags of the `crema` program.

use super::pin::pin;
use crate::cli::Cli;
use clap::{Arg, Command, CommandFactory};

#[test]
fn flags_only_grow() {
    let (mut crema, mut lines) = (Cli::command(), Vec::new());
    crema.build();
    describe("crema", &crema, &mut lines);
    pin("flags", lines).unwrap();
}

fn describe(path: &str, command: &Command, lines: &mut Vec<String>) {
    // In one line, because a further required argument breaks existing calls.
    let required = command.get_arguments().filter(|arg| arg.is_required_set());
    lines.push(required.fold(path.to_owned(), |line, arg| format!("{line} {}", names(arg)[0])));
    for arg in command.get_arguments() {
        for name in names(arg) {
            lines.extend(facts(arg).iter().map(|fact| format!("{path} {name}: {fact}")));
        }
    }
    for sub in command.get_subcommands().filter(|sub| sub.get_name() != "help") {
        for name in sub.get_all_aliases().chain([sub.get_name()]) {
            describe(&format!("{path} {name}"), sub, lines);
        }
    }
}

fn names(arg: &Arg) -> Vec<String> {
    let long = arg.get_long().into_iter().chain(arg.get_all_aliases().unwrap_or_default());
    let short = arg.get_short().into_iter().chain(arg.get_all_short_aliases().unwrap_or_default());
    let position = arg.get_index().map(|index| format!("<{index}>"));
    long.map(|name| format!("--{name}")).chain(short.map(|name| format!("-{name}"))).chain(position).collect()
}

fn facts(arg: &Arg) -> Vec<String> {
    let count = arg.get_num_args().expect("the command is built");
    let forms = [
        (count.min_values() == 0, "without a value"),
        (count.takes_values(), "with =value"),
        (count.takes_values() && !arg.is_require_equals_set(), "with a value"),
        (matches!(arg.get_action(), clap::ArgAction::Append), "repeated"),
    ];
    let mut facts: Vec<String> = forms.iter().filter(|(holds, _)| *holds).map(|(_, form)| form.to_string()).collect();
    facts.extend(arg.get_value_delimiter().map(|delimiter| format!("list with '{delimiter}'")));
    facts.extend(arg.get_env().map(|name| format!("variable {}", name.display())));
    facts.extend(arg.get_default_values().iter().map(|value| format!("default {}", value.display())));
    for value in arg.get_possible_values() {
        facts.extend(value.get_name_and_aliases().map(|name| format!("value {name}")));
    }
    facts
}
