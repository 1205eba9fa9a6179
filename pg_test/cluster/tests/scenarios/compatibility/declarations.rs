//! The hand-written `extern` blocks agree with PostgreSQL's headers in the number of arguments, and in the size and kind of each value.

use std::fs;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::need::{Need, require};
use biha_cluster_tests::run::run as run_program;
use biha_cluster_tests::scenario::run;

const BLOCK: &str = "unsafe extern \"C-unwind\" {";
const HEADERS: &str = "postgres access/twophase access/xact access/xlog access/xlogarchive common/scram-common executor/executor libpq/auth \
    libpq/crypt libpq/libpq libpq/scram postmaster/bgwriter replication/message storage/bufmgr storage/checksum storage/md \
    storage/pmsignal storage/procarray storage/sinvaladt tcop/tcopprot tcop/utility utils/timeout";
/// Unlike C, C++ can take the type of a function apart.
const SHAPES: &str = "
template <class...> struct Signature;
template <class T> struct Shape { typedef char (*type)[sizeof(T)]; };
template <class T> struct Shape<T *> { typedef void *type; };
template <> struct Shape<void> { typedef void type; };
template <class R, class... A> struct Shape<R(A...)> { typedef Signature<typename Shape<R>::type, typename Shape<A>::type...> type; };
#define CHECK(name, ...) static_assert(__is_same(Shape<decltype(name)>::type, Shape<__VA_ARGS__>::type), #name);
typedef int c_int, i32;
typedef uint16 u16;
typedef uint32 u32;
typedef size_t usize;
typedef void *Hook;
#if PG_VERSION_NUM < 180000
/* No header of these versions has this variable. */
extern bool ignore_checksum_failure;
#endif
";

/// The item without its attribute; `None` if the attribute excludes this version, or names a function of pgrx.
fn enabled<'a>(item: &'a str, feature: &str) -> Option<&'a str> {
    match item.split_once(']') {
        Some((attribute, rest)) => attribute.contains(feature).then(|| rest.trim()),
        None => Some(item.trim()).filter(|item| !item.is_empty()),
    }
}

fn c_type(rust: &str) -> &str {
    match rust.trim() {
        "" => "void",
        pointer if pointer.starts_with('*') || pointer.starts_with("extern") => "void *",
        path => path.trim_end_matches("::Type").rsplit("::").next().unwrap_or(path),
    }
}

/// The assertion for one function or variable.
fn assertion(item: &str, feature: &str) -> Option<String> {
    let Some(function) = item.strip_prefix("fn ") else {
        let (name, kind) = item.split_once(':')?;
        return Some(format!("CHECK({}, {})\n", name.rsplit(' ').next()?, c_type(kind)));
    };
    let (name, rest) = function.split_once('(')?;
    let (arguments, result) = rest.rsplit_once(')')?;
    let arguments = arguments.split(',').filter_map(|argument| enabled(argument, feature));
    let types =
        arguments.map(|argument| Some(c_type(argument.split_once(':')?.1))).collect::<Option<Vec<_>>>()?;
    Some(format!("CHECK({name}, {}({}))\n", c_type(result.trim_start_matches(" ->")), types.join(", ")))
}

fn assertions(source: &str, feature: &str) -> Result<String> {
    let code: String =
        source.split_inclusive('\n').filter(|line| !line.trim_start().starts_with("//")).collect();
    let blocks = code.match_indices(BLOCK).filter_map(|(at, _)| {
        let before = code[..at].trim_end().lines().next_back().unwrap_or_default();
        code[at + BLOCK.len()..]
            .split('}')
            .next()
            .filter(|_| !before.contains("#[cfg") || before.contains(feature))
    });
    let items = blocks.flat_map(|block| block.split(';')).map(str::trim);
    // An attribute within a function's parentheses belongs to an argument.
    let items =
        items.filter_map(|item| if item.starts_with("fn ") { Some(item) } else { enabled(item, feature) });
    items.map(|item| assertion(item, feature).with_context(|| format!("could not parse {item}"))).collect()
}

#[test]
fn extern_blocks_agree_with_the_headers() {
    require(Need::Program("c++".into()));
    run(test_name!(), Cluster::builder().nodes(0), &[], |cluster, _| {
        let pg_config = |option| run_program(Command::new(std::env::var("PG_CONFIG")?).arg(option));
        let feature = format!("pg{}", &pg_config("--version")?["PostgreSQL ".len()..][..2]);
        let includes: String = HEADERS.split(' ').map(|name| format!("#include \"{name}.h\"\n")).collect();
        let compile = |source: &str| {
            let file = cluster.directory.join("declarations.cpp");
            // The headers of Kerberos may not be installed.
            let includes = includes.replacen('\n', "\n#undef ENABLE_GSS\n", 1);
            fs::write(
                &file,
                format!("extern \"C\" {{\n{includes}}}{SHAPES}{}", assertions(source, &feature)?),
            )?;
            run_program(
                Command::new("c++")
                    .args(["-fsyntax-only", "-std=c++14", "-I", pg_config("--includedir-server")?.trim()])
                    .arg(file),
            )
        };
        let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/../../src");
        let files = run_program(Command::new("grep").args(["-rlF", BLOCK, directory]))?;
        let source = files.lines().map(fs::read_to_string).collect::<Result<String, _>>()?;
        compile(&source)?;
        let wrong = source.replace("delay_ms: c_int", "delay_ms: usize");
        ensure!(compile(&wrong).is_err(), "a wrong type is accepted");
        Ok(())
    });
}
