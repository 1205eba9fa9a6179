//! Where the members are searched for, also after they have moved.
//!
//! The cluster's configuration has every member's address. A node that was moved to another one still reaches the
//! others, but they look for it at the old one. So it announces its new address, the one in its own configuration files,
//! again and again until the cluster's configuration has it.
//!
//! The others look for it there, beside the connections that they have: a mistyped address interrupts nothing. If it is found
//! there and nowhere else they connect to the new address at once, because without that there may be no leader that could
//! change the configuration. The leader takes the address over only when this very node has answered there, also its own.

use std::collections::{BTreeMap, BTreeSet};

use crate::command::{Command, is_valid_host, same_address};
use crate::config::{ClusterConfig, ConfigVersion, Member, bare_host};
use crate::message::Message;
use crate::step::{Output, OwnAddress};
use crate::{Incarnation, Millis, NodeId};

use crate::node::origin::Origin;
use crate::node::peers::Peer;
use crate::node::{Node, Role};

/// How often a node that has moved announces its address, in ms: at first, and after [`WARN_AFTER`].
const ANNOUNCE_PERIODS: [Millis; 2] = [200, 5000];
/// How long it does so before it warns that somebody has to help, in ms.
const WARN_AFTER: Millis = 10_000;
/// How often a node gives its address to a member that it reaches but does not hear, in ms.
const ASK_BACK_PERIOD: Millis = 1000;
/// How long the others look for a member at the address that it has announced, in ms.
const SEARCH_TIMEOUT: Millis = 5000;
/// When they begin again if they have not found it there, in ms: the name servers may not have known the new address yet. Until it is
/// found, that member can lead nobody.
const SEARCH_RETRY_INTERVAL: Millis = 2000;
/// How long they do so at an address that an operator has given, in ms: that node may not have started yet.
const OPERATOR_SEARCH_TIMEOUT: Millis = 600_000;

/// Host and control port.
type Control = (String, u16);

/// New addresses of other members, and the state of this node's own announcement.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(in crate::node) struct Addresses {
    /// What this node's own configuration files say.
    own: Option<OwnAddress>,
    /// The nodes with which this node has a connection that it has made itself.
    reached: BTreeSet<NodeId>,
    moved: BTreeMap<NodeId, Moved>,
    /// The lives of members whose new address the log has, and whether it says that they were not found there.
    logged: BTreeMap<NodeId, (Incarnation, bool)>,
    /// Where the members were that have been removed, or say that they are.
    former: BTreeMap<NodeId, Control>,
    /// Those of them that take themselves for members, and until when they are told otherwise. They were removed while they
    /// were away. A node speaks only on connections that it has made itself, so this node connects to them. Their own
    /// connection may end just then, so its end says nothing.
    uninformed: BTreeMap<NodeId, Millis>,
    /// The configuration by which [`Output::Dial`] was given last; `None` if it must be given again.
    dialled: Option<ConfigVersion>,
    /// When this node's address is announced next.
    pub(in crate::node) next_announcement: Millis,
    /// Since when this node has announced its address; `None` if the configuration has it.
    announcing_since: Option<Millis>,
    warned: bool,
    /// When the members that are reached but not heard are searched for next.
    next_ask_back: Millis,
}

/// An address of a member that the configuration does not have yet.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Moved {
    /// The incarnation that has announced it; `None` if an operator has given it.
    incarnation: Option<Incarnation>,
    control: Control,
    /// The address that the configuration had then. Once it has another one, that is newer and this one is forgotten.
    configured: Control,
    search: Search,
    /// When the state of the search is checked again.
    until: Millis,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Search {
    /// The member is being searched for there.
    Open,
    /// It is there, and it is also reached at the address that the configuration has.
    Found,
    /// It is there, and this node connects to it there.
    Used,
    /// It was not there.
    Missed,
}

impl Addresses {
    /// Where to connect to a member.
    fn control_address(&self, id: NodeId, member: &Member) -> Control {
        match self.moved.get(&id) {
            Some(moved) if moved.search == Search::Used => moved.control.clone(),
            _ => control(member),
        }
    }

    /// Begins to look for a member at a new address. False if that is none, or if it is known what is there.
    fn look(
        &mut self,
        id: NodeId,
        incarnation: Option<Incarnation>,
        configured: &Member,
        new: &Member,
        until: Millis,
    ) -> bool {
        let (control, configured) = (control(new), control(configured));
        if !is_valid_host(&new.host) || control == configured {
            if self.moved.remove(&id).is_some() {
                self.dialled = None;
            }
            return false;
        }
        // A node that was restarted may be there now.
        let is_known = |moved: &Moved| {
            moved.control == control && (moved.search != Search::Missed || moved.incarnation == incarnation)
        };
        if self.moved.get(&id).is_some_and(is_known) {
            return false;
        }
        self.moved.insert(id, Moved { incarnation, control, configured, search: Search::Open, until });
        self.dialled = None;
        true
    }

    /// The member has answered at this address.
    fn found(&mut self, now: Millis, id: NodeId, at: &Control) {
        let is_reached = self.reached.contains(&id);
        let is_it = |moved: &&mut Moved| moved.search == Search::Open && moved.control == *at;
        if let Some(moved) = self.moved.get_mut(&id).filter(is_it) {
            moved.search = if is_reached { Search::Found } else { Search::Used };
            moved.until = now + SEARCH_TIMEOUT;
            self.dialled = None;
        }
    }

    /// Nothing reaches this member any more. It is connected at its new address if it was found there.
    fn unreached(&mut self, now: Millis, id: NodeId) {
        self.reached.remove(&id);
        if let Some(moved) = self.moved.get_mut(&id).filter(|moved| moved.search == Search::Found) {
            (moved.search, moved.until) = (Search::Used, now + SEARCH_TIMEOUT);
            self.dialled = None;
        }
    }

    /// Gives up the addresses at which no member was found for long enough. Returns these members.
    fn end_searches(&mut self, now: Millis) -> Vec<NodeId> {
        self.moved.retain(|_, moved| moved.search != Search::Missed || now < moved.until);
        let mut missed = Vec::new();
        for (id, moved) in self.moved.iter_mut().filter(|(_, moved)| now >= moved.until) {
            if moved.search != Search::Open && self.reached.contains(id) {
                moved.until = now + SEARCH_TIMEOUT;
            } else {
                (moved.search, moved.until) = (Search::Missed, now + SEARCH_RETRY_INTERVAL);
                self.dialled = None;
                missed.push(*id);
            }
        }
        missed
    }
}

impl Node {
    /// This node has connected to another one. The first message on every connection is a hello.
    pub(in crate::node) fn on_connected(&mut self, peer: NodeId) {
        self.note_end(peer, false);
        // Members say something when they are connected, so there is no need to ask at once.
        if self.addresses.reached.is_empty() {
            self.addresses.next_ask_back = self.now + ASK_BACK_PERIOD;
        }
        self.addresses.reached.insert(peer);
        self.outputs.push(Output::Send(Box::new(self.hello(peer))));
        // A follower that still looks for this leader at its former address could not ask for the configuration that has
        // the new one. Nor does a removed member ask.
        if matches!(self.role, Role::Leader(_)) || !self.config.members.contains_key(&peer) {
            self.send(peer, Message::Config(Box::new(self.config.clone())));
        }
        self.addresses.next_announcement = self.now;
    }

    /// The connection has ended that this node had made.
    pub(in crate::node) fn on_unreached(&mut self, peer: NodeId) {
        self.addresses.unreached(self.now, peer);
    }

    /// A peer has answered at an address at which this node was looking for it.
    pub(in crate::node) fn on_found(&mut self, peer: NodeId, at: &(String, u16)) {
        self.addresses.found(self.now, peer, at);
        if peer == self.hard.node {
            self.on_address_confirmed();
        }
    }

    /// A member says where it can be reached. This node looks there first, and believes a later announcement once the member
    /// has answered.
    pub(in crate::node) fn on_announced_address(
        &mut self,
        from: NodeId,
        incarnation: Incarnation,
        its: Member,
    ) {
        let Some(configured) = self.config.members.get(&from) else { return };
        let until = self.now + SEARCH_TIMEOUT;
        let looks = self.addresses.look(from, Some(incarnation), configured, &its, until);
        let is_logged = self.addresses.logged.get(&from).is_some_and(|(life, _)| *life == incarnation);
        if looks && !is_logged {
            self.addresses.logged.insert(from, (incarnation, false));
            self.outputs
                .push(Output::Log(format!("node {from} reports its new address as {}", describe(&its))));
        }
        let is_there = match self.addresses.moved.get(&from) {
            Some(moved) => matches!(moved.search, Search::Found | Search::Used),
            None => control(configured) == control(&its) && self.addresses.reached.contains(&from),
        };
        let is_new = address(configured) != address(&its);
        // That member may still look for the leader at the leader's former address.
        self.send(from, Message::Config(Box::new(self.config.clone())));
        // An earlier life may have said what the configuration has already. An answer would prove this life's address.
        if is_there && is_new {
            self.on_forward(Origin::Address(from), Command::AddNode(from, its));
        }
    }

    /// Takes the address that a removed member gives for itself, and connects to it if it has not heard of its removal.
    pub(in crate::node) fn track_former_member(&mut self, from: NodeId, message: &Message) {
        let addresses = &mut self.addresses;
        let moved = match message {
            Message::Address(its) => {
                is_valid_host(&its.host) && addresses.former.insert(from, control(its)) != Some(control(its))
            }
            _ => false,
        };
        if moved && addresses.uninformed.contains_key(&from) {
            addresses.dialled = None;
        }
        let until = self.now + SEARCH_TIMEOUT;
        if self.is_of_removed_member(from, message) && self.addresses.uninformed.insert(from, until).is_none()
        {
            self.addresses.dialled = None;
        }
    }

    /// Looks for a member where an operator says with `biha.add_node`, if there is no leader that could change the
    /// configuration: when all nodes have moved, none of them finds another. The member must prove there who it is, as
    /// everywhere. Returns false if the command is another one or there is a leader.
    pub(in crate::node) fn searches_at_given_address(&mut self, command: &Command) -> bool {
        let Command::AddNode(id, given) = command else { return false };
        let Some(configured) = self.config.members.get(id).filter(|_| *id != self.hard.node) else {
            return false;
        };
        if matches!(self.role, Role::Leader(_)) || self.heard_leader().is_some() {
            return false;
        }
        if self.addresses.look(*id, None, configured, given, self.now + OPERATOR_SEARCH_TIMEOUT) {
            let text = format!("using address {} for node {id} from now on", describe(given));
            self.outputs.push(Output::Log(text));
        }
        true
    }

    /// Takes the address that this node's own configuration files say.
    pub(in crate::node) fn on_own_address(&mut self, address: OwnAddress) {
        self.addresses.own = Some(address);
        self.addresses.next_announcement = self.now;
    }

    /// Gives up addresses at which nobody was found, announces this node's own if the configuration has another one, and
    /// says with whom to connect if that has changed.
    pub(in crate::node) fn tick_addresses(&mut self) {
        for id in self.addresses.end_searches(self.now) {
            let logged = self.addresses.logged.get_mut(&id).map(|(_, missed)| missed);
            if logged.is_none_or(|missed| !std::mem::replace(missed, true)) {
                self.outputs.push(Output::Log(format!("node {id} was not found at its new address")));
            }
        }
        let (now, uninformed) = (self.now, self.addresses.uninformed.len());
        self.addresses.uninformed.retain(|_, until| now < *until);
        if self.addresses.uninformed.len() < uninformed {
            self.addresses.dialled = None;
        }
        self.announce_address();
        self.ask_back();
        self.dial();
    }

    /// When [`Node::tick_addresses`] has something to do.
    pub(in crate::node) fn addresses_deadline(&self) -> Millis {
        let own = &self.addresses;
        let searches = own.moved.values().map(|moved| moved.until).chain(own.uninformed.values().copied());
        let searches = searches.min().unwrap_or(Millis::MAX);
        let announcement = own.announcing_since.map_or(Millis::MAX, |_| own.next_announcement);
        // Where somebody leads, heartbeats bring enough steps.
        let asks = own.own.is_some() && !own.reached.is_empty() && self.heard_leader().is_none();
        searches.min(announcement).min(if asks { own.next_ask_back } else { Millis::MAX })
    }

    /// This node as the configuration has it, but with the address that its own files say.
    fn own_member_by_files(&self) -> Option<Member> {
        let (configured, own) = (self.own_member()?, self.addresses.own.as_ref()?);
        let host = own.host.as_ref().filter(|host| is_valid_host(host)).unwrap_or(&configured.host);
        Some(Member {
            host: bare_host(host).to_owned(),
            port: own.port.unwrap_or(configured.port),
            biha_port: own.biha_port,
            ..configured.clone()
        })
    }

    fn announce_address(&mut self) {
        if self.now < self.addresses.next_announcement || self.addresses.own.is_none() {
            return;
        }
        let (id, now) = (self.hard.node, self.now);
        let (Some(own), Some(configured)) = (self.own_member_by_files(), self.own_member().cloned()) else {
            self.addresses.announcing_since = None;
            return;
        };
        let announcing_since = self.addresses.announcing_since;
        if address(&own) == address(&configured) {
            if announcing_since.is_some() {
                let text = format!("the cluster now expects this node at {}", describe(&configured));
                self.addresses.announcing_since = None;
                self.outputs.push(Output::Log(text));
            }
            return;
        }
        let long = announcing_since.is_some_and(|since| now >= since + WARN_AFTER);
        let taken = who_has(&self.config, id, &own);
        let warning = (taken.is_some() || long).then(|| other_address(&configured, &own, taken));
        self.addresses.next_announcement = now + ANNOUNCE_PERIODS[usize::from(long)];
        self.addresses.announcing_since.get_or_insert(now);
        if let Some(warning) = warning
            && !std::mem::replace(&mut self.addresses.warned, true)
        {
            self.outputs.push(warning);
        }
        if taken.is_some() {
            return;
        }
        let others = self.other_members();
        if others.is_empty() {
            let (incarnation, until) = (self.hard.incarnation, now + SEARCH_TIMEOUT);
            self.addresses.look(id, Some(incarnation), &configured, &own, until);
        }
        for to in others {
            self.send(to, Message::Address(own.clone()));
        }
    }

    /// This node was found at its new address: another member has answered an announcement, which it does only then, or this
    /// node has reached itself because it is alone. A leader takes its own address over then, and not before: a mistyped one
    /// would part it from the others.
    pub(in crate::node) fn on_address_confirmed(&mut self) {
        let Some(own) = self.own_member_by_files().filter(|_| matches!(self.role, Role::Leader(_))) else {
            return;
        };
        if self.own_member().is_some_and(|configured| address(configured) != address(&own)) {
            self.on_command(Origin::Address(self.hard.node), Command::AddNode(self.hard.node, own));
        }
    }

    /// Gives this node's address to members that it reaches but does not hear. They may have removed it while it was away,
    /// and have forgotten since then where it is: they could not tell it.
    fn ask_back(&mut self) {
        if self.now < self.addresses.next_ask_back || self.addresses.reached.is_empty() {
            return;
        }
        self.addresses.next_ask_back = self.now + ASK_BACK_PERIOD;
        let Some(own) = self.own_member_by_files() else { return };
        let (now, timeout) = (self.now, self.election_timeout());
        let is_heard =
            |peer: Option<&Peer>| peer.and_then(|peer| peer.heard_at).is_some_and(|at| now < at + timeout);
        for to in self.other_members() {
            if self.addresses.reached.contains(&to) && !is_heard(self.peers.get(&to)) {
                self.send(to, Message::Address(own.clone()));
            }
        }
    }

    /// Says with which nodes to connect, and where they are: all other members, those that were evicted, and those that
    /// have not heard of their removal.
    pub(in crate::node) fn dial(&mut self) {
        if self.addresses.dialled == Some(self.config.version) {
            return;
        }
        self.addresses.dialled = Some(self.config.version);
        let members = &self.config.members;
        let is_current = |id, old: &Control| members.get(&id).is_some_and(|member| control(member) == *old);
        self.addresses.moved.retain(|id, moved| is_current(*id, &moved.configured));
        self.addresses.uninformed.retain(|id, _| !self.config.members.contains_key(id));
        let members = self.config.members.iter().filter(|(id, _)| **id != self.hard.node);
        let members = members.map(|(id, member)| (*id, self.addresses.control_address(*id, member)));
        let former = self
            .addresses
            .uninformed
            .keys()
            .filter_map(|id| Some((*id, self.addresses.former.get(id)?.clone())));
        let given_up = self.config.given_up.iter().filter(|(id, _)| **id != self.hard.node);
        let former: BTreeMap<NodeId, Control> =
            given_up.map(|(id, node)| (*id, control(node))).chain(former).collect();
        let place = |(id, (host, port))| (id, host, port);
        let members = members.chain(former).map(place).collect();
        let open = self.addresses.moved.iter().filter(|(_, moved)| moved.search == Search::Open);
        let trials = open.map(|(id, moved)| place((*id, moved.control.clone()))).collect();
        self.outputs.push(Output::Dial { members, trials });
    }

    /// Remembers where the members are that a new configuration leaves out.
    pub(in crate::node) fn remember_former_members(&mut self, old: &ClusterConfig) {
        for (id, member) in old.members.iter().filter(|(id, _)| !self.config.members.contains_key(id)) {
            let place = self.addresses.control_address(*id, member);
            self.addresses.former.insert(*id, place);
            self.addresses.moved.remove(id);
        }
    }
}

/// Another member that has this address.
fn who_has(config: &ClusterConfig, own: NodeId, address: &Member) -> Option<NodeId> {
    let has = |(id, member): &(&NodeId, &Member)| **id != own && same_address(member, address);
    config.members.iter().find(has).map(|(id, _)| *id)
}

fn control(member: &Member) -> Control {
    (member.host.clone(), member.biha_port)
}

/// Host, PostgreSQL's port and control port.
fn address(member: &Member) -> (&str, u16, u16) {
    (bare_host(&member.host), member.port, member.biha_port)
}

fn describe(member: &Member) -> String {
    format!("{}, ports {} and {}", member.host, member.port, member.biha_port)
}

/// Warns that this node's files and the cluster's configuration have different addresses for it. `taken` is another member
/// that has the address of the files.
fn other_address(configured: &Member, own: &Member, taken: Option<NodeId>) -> Output {
    let configured = describe(configured);
    let (text, hint) = match taken {
        Some(other) => (
            format!("this node's settings give it the address of node {other}: {}", describe(own)),
            format!(
                "The other nodes expect this node at {configured}. Correct biha.host, port and biha.port in \
                 postgresql.biha.conf, and restart the server."
            ),
        ),
        None => (
            format!(
                "the cluster expects this node at {configured}, but its settings specify {}",
                describe(own)
            ),
            "No leader has updated the address. If there is no leader because all nodes have moved, register the new \
             addresses of the other nodes on one node: SELECT biha.add_node(ID, HOST, PORT, BIHA_PORT). \
             Otherwise check that the other nodes can reach this node at its new address."
                .to_owned(),
        ),
    };
    Output::Warning { text, hint }
}
