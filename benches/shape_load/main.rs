//! The load generator and the delaying proxy of `make bench-shapes` and `make bench-rivals`.
//!
//! It uses only the standard library, so `benches/compare/shapes` builds it with `rustc` in seconds.
//! Cargo sees it as a benchmark without cases, and lints it.

#![allow(clippy::disallowed_methods, reason = "measures real time, outside any node")]

mod connection;
mod proxy;
mod shapes;
mod turn;
mod zookeeper;

use std::time::Duration;

use crate::connection::VALUE_BYTES_MAX;
use crate::turn::Load;

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const USAGE: &str = "usage: shape_load list | load SHAPE plain|wait LOAD | zookeeper CONNECTIONS KEYS LOAD \
    | proxy ROUND_TRIP_US PORT TARGET_PORT\nLOAD: PORT,... SECONDS CLIENTS VALUE_BYTES";

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    or_exit(run(&arguments.iter().map(String::as_str).collect::<Vec<_>>()));
}

fn run(arguments: &[&str]) -> Result {
    match *arguments {
        ["list"] => {
            for shape in &shapes::ALL {
                println!("{}\t{}\t{}\t{}", shape.name, shape.title, shape.clients, shape.writes());
            }
            Ok(())
        }
        ["load", name, mode @ ("plain" | "wait"), ref load @ ..] => {
            let shape = shapes::ALL.iter().find(|it| it.name == name).ok_or("no such shape")?;
            turn::run(shape, &Load { waits: mode == "wait", ..parse_load(load)? })
        }
        ["zookeeper", connections, keys, ref load @ ..] => {
            zookeeper::run(&parse_load(load)?, connections.parse()?, keys.parse()?)
        }
        ["proxy", round_trip_us, port, target] => {
            let one_way = Duration::from_micros(round_trip_us.parse()?) / 2;
            proxy::serve(port.parse()?, target.parse()?, one_way)
        }
        _ => Err(USAGE.into()),
    }
}

fn parse_load(arguments: &[&str]) -> Result<Load> {
    let [ports, seconds, clients, value_bytes] = *arguments else { return Err(USAGE.into()) };
    let value_bytes = value_bytes.parse()?;
    if value_bytes > VALUE_BYTES_MAX {
        return Err(format!("a value has at most {VALUE_BYTES_MAX} bytes").into());
    }
    Ok(Load {
        ports: ports.split(',').map(|port| Ok(port.parse()?)).collect::<Result<_>>()?,
        length: Duration::try_from_secs_f64(seconds.parse()?)?,
        clients: clients.parse()?,
        value: "0123456789abcdef".chars().cycle().take(value_bytes).collect(),
        waits: false,
    })
}

/// Ends the process from any thread, because other threads may wait for the one that failed.
fn or_exit<T>(result: Result<T>) -> T {
    result.unwrap_or_else(|error| {
        eprintln!("{error}");
        std::process::exit(1)
    })
}
