//! The load generator and the delaying proxy of `make bench-shapes`.
//!
//! It uses only the standard library, so `benches/compare/shapes` builds it with `rustc` in seconds.
//! Cargo sees it as a benchmark without cases, and lints it.

#![allow(clippy::disallowed_methods, reason = "measures real time, outside any node")]

mod connection;
mod proxy;
mod shapes;
mod turn;

use std::time::Duration;

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const USAGE: &str = "usage: shape_load list | load SHAPE PORT SECONDS plain|wait \
    | proxy ROUND_TRIP_US PORT TARGET_PORT";

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    or_exit(run(&arguments.iter().map(String::as_str).collect::<Vec<_>>()));
}

fn run(arguments: &[&str]) -> Result {
    match *arguments {
        ["list"] => {
            for shape in &shapes::ALL {
                println!("{}\t{} ({})\t{}", shape.name, shape.title, shape.clients, shape.writes());
            }
            Ok(())
        }
        ["load", name, port, seconds, mode @ ("plain" | "wait")] => {
            let shape = shapes::ALL.iter().find(|it| it.name == name).ok_or("no such shape")?;
            let server = connection::Server { port: port.parse()?, waits: mode == "wait" };
            turn::run(shape, server, Duration::try_from_secs_f64(seconds.parse()?)?)
        }
        ["proxy", round_trip_us, port, target] => {
            let one_way = Duration::from_micros(round_trip_us.parse()?) / 2;
            proxy::serve(port.parse()?, target.parse()?, one_way)
        }
        _ => Err(USAGE.into()),
    }
}

/// Ends the process from any thread, because other threads may wait for the one that failed.
fn or_exit<T>(result: Result<T>) -> T {
    result.unwrap_or_else(|error| {
        eprintln!("{error}");
        std::process::exit(1)
    })
}
