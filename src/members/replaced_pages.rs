//! Keeps the readable pages that a page repair overwrites. The leader keeps those that it has seen. A member that has not answered keeps its
//! own page when it replays the repair.

use std::ffi::CStr;

use biha_core::NodeId;
use pgrx::{log, warning};

use crate::files::replaced;
use crate::pg::intercept::redo::{self, Message};
use crate::pg::pages::block::{Fork, Page, Place};
use crate::pg::pages::live_pages::LivePages;
use crate::pg::place::Locator;
use crate::pg::place::RelationBlocks;
use crate::settings::guc;

const PREFIX: &CStr = c"biha.page_repair";

/// The members that have not answered, the relation and the block.
type Announcement = (Vec<NodeId>, Locator, u32);

/// Stores the page of a member on this node.
pub fn keep(place: &Place, id: NodeId, page: &Page) {
    if guc::keep_replaced_data().is_none() || !page.has_content() {
        return;
    }
    let Place { tablespace, database, file, block, .. } = place;
    let name = format!("{tablespace}-{database}-{file}.block{block}.node{id}.{:016X}", page.lsn().0);
    match replaced::keep_page(".".as_ref(), &name, page.bytes()) {
        Ok(path) => log!("keeping the replaced page of node {id} in \"{}\"", path.display()),
        Err(error) => warning!("could not keep the replaced page of node {id}: {error}"),
    }
}

/// To be called before the repair of a block of the main fork is logged.
pub fn announce(place: &Place, silent: Vec<NodeId>) {
    if !silent.is_empty() {
        let announcement: Announcement = (silent, place.locator(), place.block);
        redo::log_internal_message(PREFIX, &serde_json::to_vec(&announcement).unwrap_or_default());
    }
}

/// To be called in the startup process for each message.
pub fn note_message(message: Message<'_>) {
    if message.is_internal
        && message.prefix == PREFIX
        && let Ok((silent, locator, block)) = serde_json::from_slice::<Announcement>(message.content)
        && silent.contains(&guc::node_id())
    {
        let (place, mut page) = (locator.place(Fork::Main, block), Page::empty());
        if LivePages::new().read(&place, &mut page).is_ok() {
            keep(&place, guc::node_id(), &page);
        }
    }
}
