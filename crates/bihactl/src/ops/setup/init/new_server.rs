//! `bihactl init` without a source: initdb creates the server.

use anyhow::{Result, bail};

use super::create::{FirstNode, create};
use super::options::{InitOptions, node_spec, wanted_settings};
use crate::checks::{self, Findings};
use crate::conf::{self};
use crate::host::datadir::DataDir;
use crate::local_server::LocalServer;
use crate::local_server::debian::DebianCluster;
use crate::ops::setup::{shared, workers};
use crate::plan::{self, Finish};
use crate::settings::{ServerSettings, first_node};
use crate::sql::{Login, os_user};
use crate::steps::CommandLine;

pub(super) fn run(
    args: &InitOptions,
    dir: &DataDir,
    server: LocalServer,
    mut findings: Findings,
) -> Result<()> {
    if args.node.config_file.is_some() {
        bail!("--config-file is for an existing server");
    }
    let cluster = DebianCluster::of(&dir.path);
    let port = args.node.server_port(cluster.as_ref().and_then(DebianCluster::port))?;
    let node = node_spec(args, port)?;
    if !crate::local_server::is_unused_debian_cluster(dir, &server.tools)? {
        checks::new_directory(&mut findings, dir);
    }
    checks::ports(&mut findings, node.port, node.biha_port, false);
    checks::http_listen(&mut findings, args.node.new_http_listen(), &node);
    findings.report()?;

    let initdb = Initdb::new(args, dir)?;
    let finish = if args.node.start { Finish::Start } else { Finish::Nothing };
    let steps = plan::init(initdb.arguments, dir.content, finish);
    let conf = first_node(&ServerSettings::default(), initdb.has_checksums, &wanted_settings(args, &node));
    let mut first = FirstNode {
        server: LocalServer { config_file: dir.file("postgresql.conf"), ..server },
        settings: Vec::new(),
        hba_file: dir.file("pg_hba.conf"),
        node,
        conf,
        superuser: Login::of_user(initdb.superuser),
        keep_copies: false,
        command_line: CommandLine::default(),
        additions: vec![workers::new_default()],
        start_hint: None,
    };
    // Only a cluster of Debian's packages has configuration files before initdb. They are outside of the data directory.
    if let Some(cluster) = cluster {
        first.server.config_file = cluster.config_file();
        first.hba_file = cluster.hba_file();
        first.settings = conf::sources(&first.server.config_file, &first.server.pgdata);
    }
    create(args, first, &steps)
}

/// How initdb is run.
struct Initdb {
    arguments: Vec<String>,
    superuser: String,
    has_checksums: bool,
}

impl Initdb {
    /// The operator's own options come last, so that they override biha's defaults.
    fn new(args: &InitOptions, dir: &DataDir) -> Result<Initdb> {
        let options = shared::words(args.options.as_deref())?;
        let superuser = superuser_name(&options).or(args.username.clone()).unwrap_or_else(os_user);
        let has_checksums = !options.iter().any(|word| word == "--no-data-checksums");
        let pgdata = dir.path.display().to_string();
        let defaults = ["-D", &pgdata, "-U", &superuser, "--auth-local=peer", "--auth-host=scram-sha-256"];
        let mut arguments = Vec::from(defaults.map(str::to_owned));
        if has_checksums {
            arguments.push("--data-checksums".to_owned());
        }
        let locale = ["LC_ALL", "LC_CTYPE", "LANG"].map(|name| std::env::var(name).unwrap_or_default());
        if needs_encoding(&options, &locale) {
            arguments.push("--encoding=UTF8".to_owned());
        }
        arguments.extend(options);
        Ok(Initdb { arguments, superuser, has_checksums })
    }
}

/// Would initdb choose the encoding SQL_ASCII by default? It does so if the environment names no locale, which is
/// common for services and scripts. `locale` has LC_ALL, LC_CTYPE and LANG, of which the first that is set counts.
fn needs_encoding(options: &[String], locale: &[String]) -> bool {
    let asked = options.iter().any(|word| {
        word.starts_with("-E")
            || ["--encoding", "--locale", "--lc-", "--no-locale"].iter().any(|o| word.starts_with(o))
    });
    let locale = locale.iter().find(|value| !value.is_empty());
    !asked && locale.is_none_or(|name| name == "C" || name == "POSIX")
}

/// The superuser's name in options of initdb.
fn superuser_name(options: &[String]) -> Option<String> {
    let mut words = options.iter();
    while let Some(word) = words.next() {
        match word.as_str() {
            "-U" | "--username" => return words.next().cloned(),
            word => {
                let joined = word.strip_prefix("--username=");
                let short = word.strip_prefix("-U").filter(|rest| !rest.is_empty());
                if let Some(name) = joined.or(short) {
                    return Some(name.to_owned());
                }
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn databases_have_an_encoding_unless_asked_otherwise() {
        let needed = |options: &str, locale: [&str; 3]| {
            needs_encoding(&shared::words(Some(options)).expect("split"), &locale.map(str::to_owned))
        };
        for locale in [["", "", ""], ["", "", "C"], ["", "POSIX", "de_DE.UTF-8"], ["C", "", "de_DE.UTF-8"]] {
            assert!(needed("-A trust", locale), "{locale:?}");
        }
        assert!(!needed("", ["", "", "de_DE.UTF-8"]));
        assert!(!needed("", ["C.UTF-8", "", "C"]));
        for options in
            ["-E LATIN1", "-ELATIN1", "--encoding=LATIN1", "--locale=C", "--no-locale", "--lc-ctype C"]
        {
            assert!(!needed(options, ["", "", ""]), "{options}");
        }
    }

    #[test]
    fn the_superusers_name_is_found_in_the_options() {
        let of = |text: &str| superuser_name(&shared::words(Some(text)).expect("split"));
        assert_eq!(of("-E UTF8 -U dba").as_deref(), Some("dba"));
        assert_eq!(of("--username=dba").as_deref(), Some("dba"));
        assert_eq!(of("-Udba").as_deref(), Some("dba"));
        assert_eq!(of("-E UTF8"), None);
    }
}
