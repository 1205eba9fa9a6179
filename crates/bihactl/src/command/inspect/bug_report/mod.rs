//! `bihactl report`: one archive for a bug report. Server logs are reduced to templates, and every other text is filtered.

mod collect;
mod filter;
mod templates;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::SystemTime;

use anyhow::{Context, Result};
use clap::Args;
use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::{Value, json};

use self::collect::Collected;
use self::filter::Filter;
use self::templates::Templates;
use crate::connect::{self, Connect};
use crate::node_files::NodeFiles;
use crate::ops::doctor;
use crate::outcome::{Advice, refused};
use crate::sql::{Login, read_view};
use crate::{interrupt, ui};

/// Write an archive for a bug report: versions, settings, problems, the merged history, and the ends of the logs.
///
/// Server logs are reduced to the templates of their messages. Passwords, keys, commands and quoted values are removed
/// everywhere. Nodes that are down are listed as missing; the files of the local node are read in any case.
#[derive(Debug, Args)]
pub struct BugReport {
    /// How to reach the cluster.
    #[command(flatten)]
    pub connect: Connect,
    /// The archive, which must not exist yet.
    #[arg(short = 'o', long, value_name = "FILE", default_value = "biha-report.tar.gz")]
    pub output: PathBuf,
    /// A further log file to include, such as the output of journalctl. Can be repeated.
    #[arg(short = 'l', long, value_name = "FILE")]
    pub log: Vec<PathBuf>,
    /// Include the filtered text of the server logs, which can contain row data.
    #[arg(long)]
    pub full_log: bool,
}

pub fn run(args: &BugReport) -> Result<()> {
    let output = std::path::absolute(&args.output)?;
    if output.exists() {
        return Err(refused(format!("\"{}\" exists already", output.display()))
            .hint("Name another file with --output."));
    }
    let file =
        tempfile::NamedTempFile::new_in(output.parent().unwrap_or(Path::new("/"))).with_context(|| {
            format!("could not create \"{}\"; name another file with --output", output.display())
        })?;
    let mut whole = Collected::default();
    for (number, log) in (1..).zip(&args.log) {
        whole.logs.insert(
            format!("given-{number}.log"),
            collect::tail(log).with_context(|| format!("could not read \"{}\"", log.display()))?,
        );
    }
    let login = connect::login(&args.connect)?;
    let (mut nodes, hosts) = collect_nodes(&args.connect, &login)?;
    whole.add("doctor", doctor::findings(&args.connect));
    whole.add("history", Ok(merged_history(&mut nodes)));
    whole.add(
        "versions",
        Ok(json!({ "bihactl": env!("CARGO_PKG_VERSION"), "architecture": std::env::consts::ARCH })),
    );
    whole.secrets.extend(login.password.into_iter().chain(std::env::var("PGPASSWORD")));
    interrupt::check()?;

    let parts: Vec<_> = nodes
        .into_iter()
        .map(|(id, node)| (format!("node{id}/"), node))
        .chain([(String::new(), whole)])
        .collect();
    let programs: Vec<Vec<u8>> = collect::programs().collect();
    let templates = (!args.full_log).then(|| Templates::new(&programs));
    let filter = Filter::new(&programs, &hosts, parts.iter().flat_map(|(_, part)| &part.secrets));
    let mut archive = tar::Builder::new(GzEncoder::new(file, Compression::default()));
    for (directory, part) in parts {
        part.missing.iter().for_each(|missing| ui::note(&format!("not included: {directory}{missing}")));
        for (name, text) in part.into_files(&filter, templates.as_ref()) {
            let mut header = tar::Header::new_gnu();
            header.set_size(text.len().try_into()?);
            header.set_mode(0o600);
            header.set_mtime(SystemTime::UNIX_EPOCH.elapsed()?.as_secs());
            archive.append_data(&mut header, format!("biha-report/{directory}{name}"), text.as_bytes())?;
        }
    }
    archive.into_inner()?.finish()?.persist_noclobber(&output)?;
    ui::note("the archive contains host names and addresses; read it before you pass it on");
    ui::result(&output.display().to_string());
    Ok(())
}

/// Queries all members at the same time. Also returns their host names.
fn collect_nodes(args: &Connect, login: &Login) -> Result<(BTreeMap<u32, Collected>, Vec<String>)> {
    let files = args.pgdata.as_deref().and_then(|pgdata| Some((pgdata, NodeFiles::read(pgdata)?)));
    let (own, members): (_, Vec<_>) = match &files {
        Some((_, files)) => {
            let members =
                files.config.members.iter().map(|(id, member)| (id.0, member.host.clone(), member.port));
            (args.host.is_none().then_some(files.id.0), members.collect())
        }
        None => {
            let mut client = login.connect().map_err(|error| connect::explain(args, error))?;
            let members = read_view(&mut client)?
                .0
                .nodes
                .into_iter()
                .map(|node| (node.node_id().0, node.host, node.port));
            (client.query_one("SELECT current_setting('biha.id')::oid", &[])?.get(0), members.collect())
        }
    };
    let mut nodes: BTreeMap<u32, Collected> = thread::scope(|scope| {
        let logins = members.iter().map(|(id, host, port)| {
            (*id, if own == Some(*id) { login.clone() } else { login.at(host, *port) })
        });
        let threads: Vec<_> =
            logins.map(|(id, login)| (id, scope.spawn(move || Collected::from_server(&login)))).collect();
        threads.into_iter().filter_map(|(id, thread)| Some((id, thread.join().ok()?))).collect()
    });
    if let Some((pgdata, files)) = files {
        nodes.entry(files.id.0).or_default().add_local_files(pgdata);
    }
    for node in nodes.values_mut().filter(|node| !node.logs.contains_key(collect::SERVER_LOG)) {
        node.missing.push(format!(
            "{}: run the command on that machine, or name the file with --log",
            collect::SERVER_LOG
        ));
    }
    Ok((nodes, members.into_iter().map(|(_, host, _)| host).collect()))
}

/// Each node has some events that no other node has.
fn merged_history(nodes: &mut BTreeMap<u32, Collected>) -> Value {
    let events = nodes.values_mut().flat_map(|node| std::mem::take(&mut node.events));
    let by_time: BTreeMap<_, _> = events
        .map(|event| (["at", "node_id", "cause"].map(|field| event[field].to_string()), event))
        .collect();
    by_time.into_values().collect()
}
