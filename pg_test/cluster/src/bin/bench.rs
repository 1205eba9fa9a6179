//! `make bench`: biha's figures on this machine, beside their targets.

use std::env;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use biha_cluster_tests::bench::releases::{Contender, alternate};
use biha_cluster_tests::bench::{
    Figure, Target, busy, entry_points, faults, max_loss, overhead, prewarm, proxy, rebuild, repeat,
    replay_lag, scale, sites, status, steady, synchronous_pause, table, throughput, verification,
};
use biha_cluster_tests::cluster::{Builder, Cluster};
use biha_cluster_tests::network::Network;
use biha_cluster_tests::oracle::Load;

const USAGE: &str = "usage: bench [-n TIMES] [-t PGBENCH_SECONDS] [--previous BUILD] [NAME...]
Measures each figure TIMES times (default 10); with names, only figures whose name contains one of them.
BUILD is a result of scripts/test/build-release, which is measured in turns with this build.";

struct Options {
    times: usize,
    seconds: u32,
    names: Vec<String>,
    previous: Option<PathBuf>,
    /// In a child process: the index in [`GROUPS`] of what to measure and to print as JSON.
    group: Option<usize>,
}

fn options() -> Result<Options> {
    let mut options = Options { times: 10, seconds: 5, names: Vec::new(), previous: None, group: None };
    let mut words = env::args().skip(1);
    while let Some(word) = words.next() {
        match word.as_str() {
            "-n" => options.times = words.next().context(USAGE)?.parse().context(USAGE)?,
            "-t" => options.seconds = words.next().context(USAGE)?.parse().context(USAGE)?,
            "--previous" => options.previous = Some(words.next().context(USAGE)?.into()),
            "--group" => options.group = Some(words.next().context(USAGE)?.parse().context(USAGE)?),
            _ if word.starts_with('-') => bail!(USAGE),
            _ => options.names.push(word),
        }
    }
    Ok(options)
}

impl Options {
    fn wanted(&self, name: &str) -> bool {
        self.names.is_empty() || self.names.iter().any(|part| name.contains(part.as_str()))
    }
}

/// A figure that is measured by doing something to a cluster, again and again.
struct Repeated {
    name: &'static str,
    target_ms: f64,
    measure: fn(&Cluster) -> Result<f64>,
}

const fn repeated(name: &'static str, target_ms: f64, measure: fn(&Cluster) -> Result<f64>) -> Repeated {
    Repeated { name, target_ms, measure }
}

/// A cluster with the defaults of `bihactl init`.
fn default_cluster() -> Builder {
    Cluster::builder().encrypted()
}

/// The clusters that are made one after the other, and what is measured on each.
fn plan() -> Vec<(Builder, Vec<Repeated>)> {
    let namespaces = || default_cluster().network(Network::Namespaces);
    let switchover = |cluster: &Cluster| faults::switchover(cluster, Load::measured());
    let crash = |cluster: &Cluster| faults::crash(cluster, Load::measured());
    let silent_loss = |cluster: &Cluster| faults::silent_loss(cluster, Load::measured());
    vec![
        (
            default_cluster(),
            vec![
                repeated("switchover", 200.0, switchover),
                repeated("crash of the leader's postmaster", 150.0, crash),
                repeated("crash, followers have 1 GB to replay", 15_000.0, faults::crash_with_replay),
            ],
        ),
        (namespaces(), vec![repeated("silent loss, 200 ms × 10", 2400.0, silent_loss)]),
        (namespaces().heartbeat(50, 8), vec![repeated("silent loss, 50 ms × 8", 700.0, silent_loss)]),
        (
            namespaces().nodes(4),
            vec![
                repeated("sync_sites 1, commit over a line of 30 ms", 36.0, sites::commit),
                repeated("sync_sites 1, silent loss of the relay", 2000.0, sites::silent_loss_of_relay),
            ],
        ),
        (
            Cluster::builder().network(Network::Namespaces).nodes(4).setting("biha.rewind_max_rate", "8MB"),
            vec![repeated("return of a lost site", 15_000.0, sites::return_of_lost_site)],
        ),
        (
            default_cluster().asynchronous(),
            vec![repeated("rejoin after crash, 64 MB diverged", 3000.0, faults::rejoin_diverged)],
        ),
        (
            default_cluster().nodes(1),
            vec![repeated("status, 500 databases", 1000.0, status::with_many_databases)],
        ),
        (default_cluster(), vec![repeated("status, hung leader", 3000.0, status::with_hung_leader)]),
    ]
}

fn measure_faults(options: &Options) -> Result<Vec<Figure>> {
    let mut figures = Vec::new();
    for (builder, list) in plan() {
        let list: Vec<Repeated> = list.into_iter().filter(|what| options.wanted(what.name)).collect();
        if list.is_empty() {
            continue;
        }
        let cluster = builder.start()?;
        for Repeated { name, target_ms, measure } in list {
            let series = repeat(name, options.times, &cluster, || measure(&cluster))?;
            figures.push(Figure {
                name: name.to_owned(),
                unit: "ms",
                target: Target::AtMost(target_ms),
                series,
            });
        }
    }
    Ok(figures)
}

/// Measures the wanted figures of one kind.
type Group = fn(&Options, &dyn Fn(&str) -> bool) -> Result<Vec<Figure>>;

const GROUPS: [Group; 14] = [
    |options, _| measure_faults(options),
    |options, wanted| synchronous_pause::measure(options.times, wanted),
    |options, wanted| busy::measure(options.times, options.seconds, wanted),
    |options, wanted| entry_points::measure(options.times, wanted),
    |options, wanted| proxy::measure(options.times, options.seconds, wanted),
    |options, wanted| prewarm::measure(options.times, options.seconds, wanted),
    |options, wanted| max_loss::measure(options.times, wanted),
    |options, wanted| replay_lag::measure(options.times, wanted),
    |options, wanted| throughput::measure(options.times, options.seconds, wanted),
    |options, wanted| rebuild::measure(options.times, wanted),
    |options, wanted| overhead::measure(options.times, options.seconds, wanted),
    |options, wanted| verification::measure(options.times, wanted),
    |options, wanted| scale::measure(options.times, wanted),
    |options, wanted| steady::idle_cpu(options.times, wanted),
];

fn measure() -> Result<String> {
    let options = options()?;
    if let Some(index) = options.group {
        let figures = GROUPS.get(index).context(USAGE)?(&options, &|name| options.wanted(name))?;
        return Ok(serde_json::to_string(&figures)?);
    }
    let mut contenders = vec![Contender::current()?];
    contenders.extend(options.previous.as_deref().map(Contender::previous).transpose()?);
    for index in 0..GROUPS.len() {
        let arguments: Vec<String> =
            env::args().skip(1).chain(["--group".to_owned(), index.to_string()]).collect();
        alternate(&mut contenders, &arguments, options.times)?;
    }
    Ok(table(&contenders[0].figures, contenders.get(1).map_or(&[], |previous| &previous.figures)))
}

#[expect(clippy::print_stdout, reason = "the table is the program's output")]
fn main() -> ExitCode {
    // In a thread of its own: making network namespaces moves the thread into one.
    let result = std::thread::spawn(measure).join();
    match result {
        Ok(Ok(table)) => {
            println!("{table}");
            ExitCode::SUCCESS
        }
        Ok(Err(error)) => {
            eprintln!("{error:#}");
            ExitCode::FAILURE
        }
        Err(_) => ExitCode::FAILURE,
    }
}
