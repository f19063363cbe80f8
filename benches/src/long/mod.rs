//! Commands on very large values beside Redis, and their effect on other clients.
//!
//! ```text
//!   for each round, command, size and system:
//!     start the servers -> fill -> | one long command | replicas catch up | -> verify -> stop the servers
//!                                  | small SETs and GETs of other shards  |
//! ```
//!
//! The time of a command is from its first byte sent to its last byte received. A refusal or a wrong reply becomes a
//! row with its text, and the run continues.
//!
//! The small requests avoid the shards of the command's keys. For the command over several shards they also avoid
//! shard 0, because its log decides such commands.
//!
//! Each sample has new servers, because a node reports only the longest driver round since its start. In the first
//! round the command goes to the leader of its key, and in the next two rounds to the other nodes.

mod commands;
mod others;
mod report;
mod system;
mod wire;

use clap::ValueEnum;
use commands::{Command, SHARD, Task};
use crema_tests::process::{Context, Result, binary};
use report::{Sample, Samples};
use std::path::PathBuf;
use system::{Programs, Running, System};
use wire::Wire;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Measures only these commands.
    #[arg(long, value_delimiter = ',', value_name = "COMMAND")]
    only: Vec<Command>,
    /// Measures only these systems. The default is all that are installed.
    #[arg(long, value_delimiter = ',', value_name = "SYSTEM")]
    systems: Vec<System>,
    /// Multiplies the sizes of 100 MB and five million elements, 0.001 to 5.
    #[arg(long, default_value_t = 1.0, value_parser = scale)]
    scale: f64,
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// The program of Redis.
    #[arg(long, default_value = "redis-server", value_name = "PATH")]
    redis: String,
    /// Also write the tables and every sample to this file.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

fn scale(text: &str) -> std::result::Result<f64, &'static str> {
    text.parse().ok().filter(|scale| (0.001..=5.0).contains(scale)).ok_or("use a number from 0.001 to 5")
}

/// All values if none is selected.
fn selected<T: ValueEnum + PartialEq>(some: &[T]) -> Vec<T> {
    T::value_variants().iter().filter(|value| some.is_empty() || some.contains(value)).cloned().collect()
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let mut systems = selected(&args.systems);
    let redis_version = crate::programs::first_line(&args.redis, &["--version"]);
    if redis_version.is_none() && args.systems.is_empty() {
        eprintln!("{} is not installed, so it is not measured: see --redis", args.redis);
        systems = vec![System::Crema];
    }
    // The servers run in other directories.
    let redis = match args.redis.contains('/') {
        true => std::path::absolute(&args.redis).context(&args.redis)?,
        false => PathBuf::from(&args.redis),
    };
    let programs = Programs { crema: binary::crema()?, redis: &redis };
    let (mut samples, mut wire) = (Samples::new(), Wire::default());
    for round in 0..args.rounds {
        for command in selected(&args.only) {
            let full = (command.full_size() as f64 * args.scale) as usize;
            for size in [full / 10, full] {
                for &system in systems.iter().filter(|system| command.writes() || **system != System::RedisWait) {
                    let running = Running::start(system, &programs).context(format!("starting {}", system.name()))?;
                    let sample = measure(&running, Task::new(command, size), round, &mut wire)
                        .unwrap_or_else(|error| Sample::failed(error.to_string()));
                    let what = format!("{} of {}, {}", command.name(), command.size_in_words(size), system.name());
                    eprintln!("round {}, {what}: {}", round + 1, sample.in_words());
                    samples.entry((command, size, system)).or_default().push(sample);
                }
            }
        }
        // No system is always the first.
        systems.rotate_left(1);
    }
    report::write(&samples, args.rounds, redis_version.as_deref(), args.json.as_deref())
}

fn measure(running: &Running, task: Task, round: u32, wire: &mut Wire) -> Result<Sample> {
    let (addr, through) = running.entrance(SHARD, round)?;
    let mut connection = wire.connect(addr)?;
    let mut request = task.prepare(&mut connection).context("preparing")?;
    let replies = 1 + running.append_wait(&mut request);
    running.wait_for_replicas(task.busy_shards())?;
    let clients = others::connect(&running.addrs(), &task.free_tags())?;
    let before = running.health()?;

    let ((time, caught_up), small) = others::during(clients, || {
        let time = connection.exchange(&request, replies);
        (time, running.wait_for_replicas(task.busy_shards()))
    });

    let after = running.health();
    let ms = time.and_then(|time| {
        running.check_wait(connection.replies())?;
        task.verify(&mut connection)?;
        caught_up?;
        after.as_ref().map_err(ToString::to_string).context("after the command")?;
        Ok(time.as_secs_f64() * 1e3)
    });
    let health = before.zip(after.ok().flatten());
    Ok(Sample { ms: ms.map_err(|error| error.to_string()), through, small: Some(small), health })
}
