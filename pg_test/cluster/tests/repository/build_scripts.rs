//! The scripts that no other ordinary test runs agree with cargo's directories.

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
fn the_bindings_are_generated_again_only_after_an_update_of_postgresql() -> Result<()> {
    let built = scratch("bindings")?;
    let (pg_config, bindings) = (built.join("pg_config"), built.join("build/pgrx-pg-sys/0123"));
    fs::write(&pg_config, "#!/bin/sh\necho \"PostgreSQL $MINOR\"\n")?;
    fs::set_permissions(&pg_config, fs::Permissions::from_mode(0o755))?;
    fs::create_dir_all(&bindings)?;
    let mut kept = Vec::new();
    for version in ["15.1", "15.1", "15.2"] {
        let mut library = script("library");
        run(library
            .arg(&built)
            .args(["test", "true"])
            .env("PGRX_PG_CONFIG_PATH", &pg_config)
            .env("MINOR", version))?;
        kept.push(bindings.exists());
    }
    fs::remove_dir_all(built)?;
    assert_eq!(kept, [true, true, false]);
    Ok(())
}
