//! Saves what a failed verification has found, because the re-clone that follows replaces the data files.

use std::path::Path;
use std::{fs, io};

use super::protocol::{Item, Target};
use super::report::Finding;
use crate::files::{self, paths};
use crate::pg::pages::block::{self, Stored};
use crate::pg::pages::raw_catalog::ReplicatedBlocks;

/// The most pages that are saved.
const MAX_PAGES: usize = 100;

/// Replaces the earlier evidence by the findings, the footprint, and the first page of each finding as this node's file has it.
pub fn save(findings: &[Finding]) -> io::Result<()> {
    let directory = Path::new(paths::EVIDENCE);
    files::remove_tree(directory)?;
    files::create_private_directory(directory)?;
    biha_io::durable_write(&directory.join("findings.json"), &serde_json::to_vec_pretty(findings)?)?;
    fs::copy(paths::UNVERIFIED, directory.join("footprint.json"))?;
    for finding in findings.iter().take(MAX_PAGES) {
        if let Some(Item { target: Target::Blocks(storage) | Target::Sequence(storage, _), first, .. }) =
            finding.item
            && let Stored::Sound(page) | Stored::Damaged { page: Some(page), .. } =
                block::read_file(&storage.place(first))
        {
            let [_, database, file] = storage.locator.0;
            fs::write(directory.join(format!("{database}-{file}-{first}.page")), page.bytes())?;
        }
    }
    Ok(())
}
