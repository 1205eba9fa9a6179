//! Repairs a block whose page can no longer be read: the leader takes the newest trustworthy version of the page, and writes it
//! to the WAL as a whole, so that every node has it.
//!
//! Why no change of the page gets lost:
//!
//! - Each member answers after it has replayed the WAL up to a moment at which the leader had examined the block. A member's page
//!   is used only if the leader's block has not changed since, which is checked while its buffer is locked.
//! - A disk that loses a write leaves an old page with a valid checksum, so the page with the highest LSN is taken.
//! - The caller has locked the relation, so that its files stay, and the block against a second repair.
//!
//! [`BlockState`] decides which pages of a server are trustworthy.

use std::fmt::{self, Display, Formatter};
use std::time::Duration;

use biha_core::{
    Diagnostic, Doubt, DoubtChange, Findings, Lsn, Mode, NodeId, Position, Standing, Use, failure,
};
use biha_health::incidents::Change;

use crate::board::block_repairs::{Refusal, Repair};
use crate::board::{self, Status};
use crate::members::block_state::BlockState;
use crate::members::call;
use crate::members::replaced_pages;
use crate::pg::pages::block::{self, Fork, Page, Place, Stored};
use crate::pg::pages::heap_page;
use crate::pg::{recovery, xlog};

/// How long a member may take to replay what the leader has written by now. It is a bit less than [`QUERY_TIMEOUT`].
const REPLAY: &str = "25 s";
/// How long the members have to answer. They are asked at the same time.
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);
/// The connections' `application_name`.
const NAME: &str = "biha_block_repair";
/// How often a page may change between reading and repairing it, before the repair fails.
const ATTEMPTS: usize = 5;
const IN_DOUBT: &str = "its data is in doubt";
const NOT_UNDERSTOOD: &str = "its answer is not understood";

/// A member's page.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Copy {
    /// What is wrong with the page in the member's file.
    pub damage: Option<String>,
    /// The page, if the member has verified it.
    pub page: Option<Box<Page>>,
}

/// What another member is asked for: this server's page as it is after replaying the leader's WAL up to `position`, with a
/// checksum. The leader has locked the relation, so its files stay here as well.
pub fn copy_for_leader(place: &Place, position: Position) -> Result<Option<Copy>, Diagnostic> {
    let replayed = recovery::replayed().filter(|_| recovery::in_progress());
    if !replayed.is_some_and(|end| end.timeline == position.timeline && end.lsn >= position.lsn) {
        return Err(failure!("this node has not replayed the leader's WAL up to {position}"));
    }
    let standing = board::verification::own_standing(board::status().as_ref());
    if !standing.allows(Use::SupplyPage) {
        // A wrong page could have the highest LSN. This node's own damage is still reported and repaired.
        let damage = BlockState::of(place).and_then(|state| state.damage().map(str::to_owned));
        let damage = damage.ok_or(match standing {
            Standing::Pending => "the last repair of this node is not verified",
            _ => IN_DOUBT,
        })?;
        return Ok(Some(Copy { damage: Some(damage), page: None }));
    }
    let Some(mut state) = BlockState::of(place) else { return Ok(None) };
    let damage = state.damage().map(str::to_owned);
    if damage.is_some() {
        let Some(written) = BlockState::after_write(place) else { return Ok(None) };
        state = written;
    }
    let mut page = state.verified_page().cloned().map(Box::new);
    if let Some(page) = &mut page {
        page.seal(place.block);
    }
    Ok(Some(Copy { damage, page }))
}

/// Repairs a block of this leader and of all that follow it. The caller has locked the relation and the block.
pub fn repair(status: &Status, place: &Place) -> Result<Repair, Refusal> {
    for _ in 0..ATTEMPTS {
        let before = BlockState::of(place).ok_or(Refusal::BeyondTheEnd)?;
        if !board::gate().is_open() {
            return Err(Refusal::NotLeading);
        }
        let (answers, silent) = ask_others(status, place);
        let attempt = Attempt {
            node: status.node,
            standing: status.standing(status.node),
            place,
            before,
            answers,
            silent,
        };
        if let Some(repair) = attempt.run()? {
            return Ok(repair);
        }
    }
    Err(Refusal::Busy)
}

/// `None` stands for a member whose file ends before the block.
type Answers = Vec<(NodeId, Option<Copy>)>;

/// What is known of a block after all members were asked once.
struct Attempt<'a> {
    /// This node.
    node: NodeId,
    standing: Standing,
    place: &'a Place,
    /// This node's block before the members were asked.
    before: BlockState,
    answers: Answers,
    /// The members that have not answered, with the reasons.
    silent: Vec<(NodeId, String)>,
}

/// The page that all nodes are to get.
struct Choice {
    /// The node that has it; `None` for a map page that is reset.
    source: Option<NodeId>,
    page: Box<Page>,
}

impl Attempt<'_> {
    /// `None` if the page has changed meanwhile, so that all members must be asked again.
    fn run(&self) -> Result<Option<Repair>, Refusal> {
        if self.damaged_nodes(None).is_empty() {
            return Err(Refusal::NotDamaged(self.silent.clone()));
        }
        if let Ok(choice) = self.choose(&self.before) {
            self.keep_replaced(&choice.page);
        }
        let Some(Choice { source, page }) = self.install()? else { return Ok(None) };
        // The leader's own page may have changed since the members have answered, so theirs are not compared with it.
        let newest = source.is_some_and(|id| id != self.node).then_some(&*page);
        Ok(Some(Repair { damaged: self.damaged_nodes(newest), source }))
    }

    /// Keeps the readable pages that differ from the chosen one. A misdirected write can have a valid checksum and the highest LSN.
    fn keep_replaced(&self, chosen: &Page) {
        if self.place.fork != Fork::Main {
            return;
        }
        let others =
            self.answers.iter().filter_map(|(id, copy)| Some((*id, copy.as_ref()?.page.as_deref()?)));
        let pages = others.chain(self.before.page().map(|own| (self.node, own)));
        pages
            .filter(|(_, page)| !page.has_same_data(chosen))
            .for_each(|(id, page)| replaced_pages::keep(self.place, id, page));
        replaced_pages::announce(self.place, self.silent.iter().map(|(id, _)| *id).collect());
    }

    /// The nodes whose page is damaged, or older than `newest`, with the reasons.
    fn damaged_nodes(&self, newest: Option<&Page>) -> Vec<(NodeId, String)> {
        let others = self.answers.iter().map(|(id, copy)| match copy {
            Some(copy) => (*id, copy.damage.as_deref(), copy.page.as_deref()),
            None => (*id, None, None),
        });
        let nodes = [(self.node, self.before.damage(), self.before.page())].into_iter().chain(others);
        // A page that was never written is empty on all nodes. The maps are not fully logged, so they may differ.
        let was_written = !self.place.fork.is_map()
            && nodes.clone().any(|(_, _, page)| page.is_some_and(Page::has_content));
        let with_damage = nodes.filter_map(|(id, damage, page)| {
            let is_lost = was_written && !page.is_some_and(Page::has_content);
            let is_outdated = newest.zip(page).is_some_and(|(newest, page)| newest.is_newer_than(page));
            let why = (damage.or(is_lost.then_some("it is empty, and not on other nodes")))
                .or(is_outdated.then_some("it is older than on another node"))?;
            Some((id, why.to_owned()))
        });
        with_damage.collect()
    }

    /// Puts the chosen page into the block's buffer and logs it. Returns `None` if the attempt must be repeated.
    fn install(&self) -> Result<Option<Choice>, Refusal> {
        let found = block::find_buffer(self.place);
        let now = BlockState::under_lock(self.place, found.as_ref());
        let chosen = now.ok_or(Refusal::BeyondTheEnd).and_then(|now| Ok((self.choose(&now)?, now)));
        let (mut choice, now) = match chosen {
            Ok((choice, now)) if choice.source == Some(self.node) || now == self.before => (choice, now),
            other => {
                if let Some(buffer) = found {
                    buffer.release();
                }
                return other.map(|_| None);
            }
        };
        let was_buffered = found.is_some();
        let mut buffer = found.unwrap_or_else(|| block::claim_buffer(self.place));
        let current = buffer.page();
        if current.is_empty() {
            // The buffer may be new, and must not be released empty. Since the file was read, another process may have loaded,
            // changed and written the page, and the page may have been evicted.
            let stored = block::read_file(self.place);
            if stored != now.stored
                && let Stored::Sound(page) = stored
            {
                choice = Choice { source: Some(self.node), page };
            }
        } else if !was_buffered || !(current.has_same_data(&choice.page) || buffer.is_unshared()) {
            buffer.release();
            return Ok(None);
        }
        if !current.has_same_data(&choice.page) {
            buffer.fill(&choice.page);
        }
        buffer.log();
        Ok(Some(choice))
    }

    /// Chooses the newest trustworthy page. Of equally new pages the leader's is taken, because the WAL does not carry the command
    /// IDs of open transactions.
    fn choose(&self, now: &BlockState) -> Result<Choice, Refusal> {
        if !board::gate().is_open() {
            return Err(Refusal::NotLeading);
        }
        let own = now.page().map(|page| Choice { source: Some(self.node), page: Box::new(page.clone()) });
        if self.place.fork.is_map() {
            // Bits of the visibility map are cleared without a new LSN, so no other node's map is known to be current.
            return Ok(own.unwrap_or_else(|| Choice { source: None, page: Page::blank() }));
        }
        let others = self.answers.iter().filter_map(|(id, copy)| {
            // The leader extends a relation with empty pages without logging that, so a member's file may end earlier.
            let page = copy.as_ref().map_or_else(|| Some(Page::empty()), |copy| copy.page.clone())?;
            Some(Choice { source: Some(*id), page })
        });
        // A leader in doubt supplies no page, but its page must not be replaced by an older one.
        let (own, doubtful) =
            if self.standing.allows_leader(Use::SupplyPage) { (own, None) } else { (None, own) };
        let newest = own
            .into_iter()
            .chain(others)
            .reduce(|newest, next| if next.page.is_newer_than(&newest.page) { next } else { newest })
            .filter(|newest| doubtful.as_ref().is_none_or(|own| !own.page.is_newer_than(&newest.page)));
        if let Some(tie) = newest.as_ref().and_then(|choice| self.dispute_tie(choice)) {
            return Err(Refusal::NoCopy {
                damage: now.damage().unwrap_or("it is readable").to_owned(),
                others: vec![tie],
            });
        }
        // The repair would overwrite the page of an absent member, which may be the only current version.
        if !self.silent.is_empty()
            && newest.as_ref().is_some_and(|choice| Some(choice.page.lsn()) < last_change(now))
        {
            let damage = format!(
                "{}, and its header shows a later change than any available copy",
                now.damage().unwrap_or("it is corrupt")
            );
            return Err(Refusal::NoCopy { damage, others: self.silent.clone() });
        }
        newest.filter(|choice| choice.page.has_content() || self.was_never_written(now)).ok_or_else(|| {
            let mut damage = now
                .damage()
                .unwrap_or(if doubtful.is_some() { "this node's data is in doubt" } else { "it is empty" })
                .to_owned();
            if now.has_suspect_buffer() {
                damage.push_str(
                    ", and the copy in shared buffers may have been read with ignore_checksum_failure",
                );
            }
            let without = self.answers.iter().map(|(id, copy)| (*id, without_page(copy.as_ref())));
            Refusal::NoCopy { damage, others: without.chain(self.silent.iter().cloned()).collect() }
        })
    }

    /// A member whose page of a table is as new as the chosen page, but has other rows. Either page can be the only intact one, so both
    /// nodes are disputed: a later attempt may hear only one of them.
    fn dispute_tie(&self, Choice { source, page }: &Choice) -> Option<(NodeId, String)> {
        let source = source.filter(|_| heap_page::is_heap(page))?;
        let contradicts = |other: &Page| other.lsn() == page.lsn() && !heap_page::have_same_rows(page, other);
        let (id, _) = self
            .answers
            .iter()
            .find(|(_, copy)| copy.as_ref().and_then(|copy| copy.page.as_deref()).is_some_and(contradicts))?;
        let (block, file) = (self.place.block, self.place.relation_path());
        let detail = format!(
            "block {block} of relation {} has other rows on node {source} than on node {id}",
            file.display()
        );
        let suspects = [source, *id].map(|id| (id, Doubt::new(Standing::Disputed, &detail))).into();
        board::incidents::submit(Change::Doubts(DoubtChange::Compared(Findings {
            suspects,
            ..Findings::default()
        })));
        Some((
            *id,
            format!(
                "its page is as new as that of node {source}, but has other rows; run \"bihactl verify\""
            ),
        ))
    }

    /// Whether a page that is empty wherever it can be read may be taken for one that never had content. A disk can zero a page,
    /// too, so no member must be missing, and the header of the corrupt page must not show a logged change.
    fn was_never_written(&self, now: &BlockState) -> bool {
        self.silent.is_empty() && last_change(now).is_none()
    }
}

/// The LSN in the header of the corrupt page, if that header is plausible.
fn last_change(block: &BlockState) -> Option<Lsn> {
    let Stored::Damaged { page: Some(page), .. } = &block.stored else { return None };
    Some(page.lsn()).filter(|lsn| !page.has_wrong_header() && lsn.0 != 0 && *lsn <= xlog::inserted())
}

fn without_page(copy: Option<&Copy>) -> String {
    match copy.and_then(|copy| copy.damage.as_ref()) {
        Some(damage) => format!("its page is also corrupt: {damage}"),
        None => "it does not have this page".to_owned(),
    }
}

/// Asks all other members that have the data, and returns with their answers why others have given none.
fn ask_others(status: &Status, place: &Place) -> (Answers, Vec<(NodeId, String)>) {
    let timeline = xlog::timeline_in_production().unwrap_or_default();
    let lsn = xlog::flush();
    let replayed = format!("CALL biha.wait_for_lsn('{lsn}', '{REPLAY}')");
    let Place { tablespace, database, file, fork, block } = place;
    let question = format!(
        "SELECT damage, encode(page, 'hex') FROM biha.block_for_leader({tablespace}, {database}, {file}, '{}', {block}, \
         {timeline}, '{lsn}')",
        fork.name()
    );
    let data = (status.config.members.iter())
        .filter(|(id, member)| **id != status.node && member.mode == Mode::Regular)
        .map(|(id, _)| *id);
    let is_online = |id: &NodeId| status.members.iter().any(|member| member.id == *id && member.online);
    let (online, away): (Vec<NodeId>, Vec<NodeId>) = data.partition(is_online);
    let asked = call::run_on(online, QUERY_TIMEOUT, |id| call::start(id, NAME, &[&replayed, &question]));
    let mut silent: Vec<_> = away.into_iter().map(|id| (id, "it is offline".to_owned())).collect();
    let mut answers = Vec::new();
    for (id, output) in asked {
        let answer = output.map_err(Diagnostic::of).and_then(|text| parse(&text, place.block));
        match answer {
            // The record of doubts may not have reached that node yet.
            Ok(Some(Copy { damage: None, .. })) if !status.standing(id).allows_leader(Use::SupplyPage) => {
                silent.push((id, IN_DOUBT.to_owned()));
            }
            Ok(copy) => answers.push((id, copy)),
            Err(why) => silent.push((id, why.message.trim_end_matches('.').to_owned())),
        }
    }
    (answers, silent)
}

/// Reads a member's answer: no row, or a row with either the damage or the page, or one row with each.
fn parse(answer: &str, block: u32) -> Result<Option<Copy>, Diagnostic> {
    let mut copy = None;
    for line in answer.lines().filter(|line| !line.is_empty()) {
        let copy = copy.get_or_insert(Copy { damage: None, page: None });
        match line.rsplit_once('|').ok_or(NOT_UNDERSTOOD)? {
            ("", digits) => copy.page = Some(parse_page(digits, block)?),
            (damage, _) => copy.damage = Some(damage.to_owned()),
        }
    }
    Ok(copy)
}

fn parse_page(digits: &str, block: u32) -> Result<Box<Page>, Diagnostic> {
    let byte = |at: usize| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok();
    let bytes: Option<Vec<u8>> = (0..digits.len()).step_by(2).map(byte).collect();
    let mut page = bytes.and_then(|bytes| Page::from_bytes(&bytes)).ok_or(NOT_UNDERSTOOD)?;
    if let Some(why) = page.damage(block, true) {
        return Err(failure!("its page was corrupted in transit: {why}"));
    }
    if page.lsn() > xlog::inserted() {
        return Err(failure!("its page is of {}, which this node has not written", page.lsn()));
    }
    Ok(page)
}

/// "Node 2: it is away."
pub struct Reasons<'a>(pub &'a [(NodeId, String)]);

impl Display for Reasons<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let texts: Vec<String> = self.0.iter().map(|(id, text)| format!("Node {id}: {text}.")).collect();
        f.write_str(&texts.join(" "))
    }
}
