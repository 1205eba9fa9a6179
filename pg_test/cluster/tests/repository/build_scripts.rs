//! The scripts that prepare a build.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use biha_cluster_tests::run::run;

fn script(name: &str) -> Command {
    Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../scripts/build").join(name))
}

fn scratch(name: &str) -> Result<PathBuf> {
    let directory = std::env::temp_dir().join(format!("biha-{name}-{}", std::process::id()));
    fs::create_dir_all(&directory)?;
    Ok(directory)
}

#[test]
fn pgrx_gets_only_the_compiler_options_that_it_knows() -> Result<()> {
    let cache = scratch("options")?;
    let pg_config = cache.join("original");
    fs::write(&pg_config, "#!/bin/sh\necho \"$OPTIONS\"\n")?;
    fs::set_permissions(&pg_config, fs::Permissions::from_mode(0o755))?;
    let select = |options: &str| -> Result<PathBuf> {
        let mut select = script("pgrx-pg-config");
        select.arg(&pg_config).env("BIHA_CACHE", &cache).env("OPTIONS", options);
        Ok(run(&mut select)?.trim().into())
    };
    assert_eq!(select("-O2 -fwrapv")?, pg_config);
    let conda = "-O2 -ftree-vectorize -fwrapv -fno-merge-constants";
    let printed = run(Command::new(select(conda)?).arg("--cflags").env("OPTIONS", conda))?;
    fs::remove_dir_all(&cache)?;
    assert_eq!(printed.trim(), "-O2 -fwrapv");
    Ok(())
}
