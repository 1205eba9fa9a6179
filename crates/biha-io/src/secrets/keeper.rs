//! Keeps one member's secrets current, and on the leader advances a rotation.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;

use biha_core::{ClusterId, Millis, NodeId, Term};

use super::files::{self, LOGIN_FILE, PASSFILE};
use super::record::{Authorities, Password, Rotation, Secret, SecretsReport, Stage, State, Version};
use super::view::{
    Effects, Input, Login, NewTls, Output, Overview, Peer, Presence, Progress, Refusal, Request,
};
use crate::{certs, passfile};

/// How long a change of the password waits for the report of a member that is online, in ms. That member's disk may hang.
pub(super) const REPORT_TIMEOUT: Millis = 5000;

/// The secrets of one member. Its functions block on files.
pub struct Keeper {
    directory: PathBuf,
    cluster: ClusterId,
    node: NodeId,
    /// What is on disk.
    state: State,
    /// The control channel has loaded the certificates of this version when it started.
    loaded_at_start: Version,
    /// The last content of `pgpass` that had a password.
    passfile: String,
    /// The authority that `has_own_certificates` refers to. The check derives a public key, so it is repeated only after a change.
    checked_authority: Option<certs::Certificate>,
    has_own_certificates: bool,
    /// When this node last was not the leader, and when its password last changed.
    followed_at: Millis,
    changed_at: Millis,
    /// The version of the password that the running members are known to have.
    distributed: Version,
}

impl Keeper {
    /// Reads the state from biha's directory. The control channel must have loaded its certificates before.
    pub fn open(directory: PathBuf, cluster: ClusterId, node: NodeId, now: Millis) -> Keeper {
        let state = files::read_state(&directory);
        Keeper {
            loaded_at_start: state.installed,
            passfile: String::new(),
            checked_authority: None,
            has_own_certificates: false,
            followed_at: now,
            changed_at: now,
            distributed: Version::default(),
            directory,
            cluster,
            node,
            state,
        }
    }

    /// Does what is due. To be called when the input changes, and once a second, because an operator may edit the password file.
    pub fn step(&mut self, now: Millis, input: &Input) -> (Output, Effects) {
        let mut effects = Effects::default();
        let read = self.read_files(input);
        if input.leads.is_none() {
            self.followed_at = now;
        }
        let advanced = self.adopt(now, input).and_then(|()| self.lead(now, input, &mut effects));
        // The members must be able to log in even if a rotation cannot continue.
        let results = [self.write_login_file(input), advanced, self.install(input, &mut effects), read];
        let overview = Overview {
            rotation: self.progress(input),
            refusals: Secret::KINDS.into_iter().filter_map(|s| Some((s, self.refusal(s, input)?))).collect(),
            error: results.into_iter().find_map(Result::err).map(|error| error.to_string()),
        };
        (Output { report: self.report(input), login: self.login(now, input), overview }, effects)
    }

    fn read_files(&mut self, input: &Input) -> io::Result<()> {
        let authority =
            input.has_default_paths.then(|| files::read_authority(&self.directory).ok()).flatten();
        if authority != self.checked_authority {
            self.has_own_certificates =
                authority.as_ref().is_some_and(|authority| certs::is_own_authority(authority, self.cluster));
            self.checked_authority = authority;
        }
        // The agent restores a file that is missing.
        let Ok(text) = files::read(&self.directory, PASSFILE) else { return Ok(()) };
        if passfile::member_password(&text).is_none() {
            return Err(io::Error::other(format!(
                "file \"{PASSFILE}\" is ignored, because it has no line like *:*:*:biha_replication_user:PASSWORD"
            )));
        }
        self.passfile = text;
        Ok(())
    }

    /// The password in `pgpass`. If it is not the cluster's, an operator has edited the file.
    fn file_password(&self) -> Option<String> {
        passfile::member_password(&self.passfile)
    }

    /// Makes a new state durable. An edit of `pgpass` stays until the cluster's password changes.
    fn store(&mut self, now: Millis, state: State) -> io::Result<()> {
        if state == self.state {
            return Ok(());
        }
        if let Some(new) = &state.password {
            let in_file = self.file_password();
            let is_change = match &self.state.password {
                Some(old) => old.current != new.current,
                None => in_file.as_ref().is_some_and(|password| new.retired.contains(password)),
            };
            // `pgpass` comes first. After a crash, an old password in it would count as an edit, and undo the change.
            if is_change && in_file.as_ref() != Some(&new.current) {
                let text = passfile::for_member(&new.current);
                files::write(&self.directory, PASSFILE, &text)?;
                self.passfile = text;
            }
            if is_change {
                self.changed_at = now;
            }
        }
        files::write_state(&self.directory, &state)?;
        self.state = state;
        Ok(())
    }

    /// Stores what is newer in the other members' reports.
    fn adopt(&mut self, now: Millis, input: &Input) -> io::Result<()> {
        let mut state = self.state.clone();
        for report in input.peers.values().filter_map(|peer| peer.report.as_ref()) {
            if report.password.as_ref().map(|p| p.version) > state.password.as_ref().map(|p| p.version) {
                state.password.clone_from(&report.password);
            }
            if report.rotation.as_ref().map(|r| r.version) > state.rotation.as_ref().map(|r| r.version) {
                state.rotation.clone_from(&report.rotation);
            }
        }
        state.accepted = self.accepted(input);
        state.accepted_by = self.accepted_by(input);
        self.store(now, state)
    }

    fn accepted(&self, input: &Input) -> Option<String> {
        input.accepted.clone().or_else(|| self.state.accepted.clone()).or_else(|| self.file_password())
    }

    fn accepted_by(&self, input: &Input) -> BTreeMap<NodeId, String> {
        let able = input.peers.iter().filter(|(_, peer)| peer.presence != Presence::Unable);
        able.filter_map(|(id, peer)| {
            let reported = peer.report.as_ref().and_then(|report| report.accepted.as_ref());
            Some((*id, reported.or(self.state.accepted_by.get(id))?.clone()))
        })
        .collect()
    }

    /// Creates the next version, if this node leads and one is due.
    fn lead(&mut self, now: Millis, input: &Input, effects: &mut Effects) -> io::Result<()> {
        let Some(term) = input.leads else { return Ok(()) };
        // A leader that was away must first learn what it has missed.
        let is_informed = online(input).all(|peer| peer.report.is_some());
        if !is_informed && now < self.followed_at + REPORT_TIMEOUT {
            return Ok(());
        }
        let known = self.state.password.as_ref();
        if let Some(edited) = self.file_password().filter(|p| known.is_none_or(|known| known.current != *p)) {
            let (is_first, password) = (known.is_none(), Some(Password::after(known, edited, term)));
            self.store(now, State { password, ..self.state.clone() })?;
            if !is_first {
                effects
                    .events
                    .push(format!("the members' password was changed in {}", biha_pgdata::paths::PASSFILE));
            }
        }
        let is_granted = |request: &Request| {
            self.refusal(request.secret, input).is_none_or(|refusal| !request.is_refused_by(refusal))
        };
        let unfinished = self.state.rotation.clone().filter(|last| last.stage != Stage::Finished);
        match (input.request.filter(is_granted), unfinished) {
            (Some(Request { secret, .. }), None) => {
                let replaces_ca = secret.stages().contains(&Stage::DropOldCa);
                self.begin(
                    now,
                    term,
                    input,
                    secret,
                    if replaces_ca { input.epoch } else { self.allowed_epoch() },
                )?;
                effects.events.push(format!("the rotation of {} has begun", secret.noun()));
            }
            (Some(Request { secret, .. }), Some(held)) => {
                self.enter(now, term, input, Rotation { epoch: input.epoch, ..held })?;
                effects
                    .events
                    .push(format!("the rotation of {} continues after a forced quorum", secret.noun()));
            }
            (None, Some(rotation))
                if !is_held(&rotation, input) && self.waiting_for(&rotation, input).is_empty() =>
            {
                effects.events.extend(self.advance(now, term, input, rotation)?);
            }
            (None, _) => {}
        }
        Ok(())
    }

    /// The number of forced quorums that are no obstacle to a new CA.
    fn allowed_epoch(&self) -> u32 {
        self.state.rotation.as_ref().map_or(0, |last| last.epoch)
    }

    fn begin(
        &mut self,
        now: Millis,
        term: Term,
        input: &Input,
        secret: Secret,
        epoch: u32,
    ) -> io::Result<()> {
        let version = self.state.rotation.as_ref().map_or_else(Version::default, |last| last.version);
        let (stage, authorities) = (secret.stages()[0], self.new_authorities(secret)?);
        let participants = BTreeSet::new();
        self.enter(now, term, input, Rotation { version, secret, stage, authorities, epoch, participants })
    }

    /// Leaves a stage that all members have completed. Returns a sentence for the history.
    fn advance(
        &mut self,
        now: Millis,
        term: Term,
        input: &Input,
        rotation: Rotation,
    ) -> io::Result<Option<String>> {
        let Rotation { secret, epoch, .. } = rotation;
        if let Some(&stage) = secret.stages().iter().skip_while(|stage| **stage != rotation.stage).nth(1) {
            return self.enter(now, term, input, Rotation { stage, ..rotation }).map(|()| None);
        }
        let has_left = |id: &&NodeId| **id != self.node && !input.peers.contains_key(id);
        let outcome = match rotation.participants.iter().find(has_left) {
            Some(id) => {
                self.begin(now, term, input, secret, epoch)?;
                format!("begins again, because node {id} was removed and may have the new secrets")
            }
            None => {
                self.enter(now, term, input, Rotation { stage: Stage::Finished, ..rotation })?;
                "is finished".to_owned()
            }
        };
        Ok(Some(format!("the rotation of {} {outcome}", secret.noun())))
    }

    fn new_authorities(&self, secret: Secret) -> io::Result<Option<Authorities>> {
        let present = || files::read_authority(&self.directory);
        Ok(match secret {
            Secret::Password => None,
            Secret::Certificates => Some(Authorities { signer: present()?, former: String::new() }),
            Secret::Ca | Secret::All => Some(Authorities {
                signer: certs::authority(self.cluster).map_err(io::Error::other)?,
                former: present()?.certificate,
            }),
        })
    }

    /// Stores the next version of a rotation.
    fn enter(&mut self, now: Millis, term: Term, input: &Input, mut rotation: Rotation) -> io::Result<()> {
        let (mut state, stage) = (self.state.clone(), rotation.stage);
        rotation.version = rotation.version.next(term);
        rotation.authorities.take_if(|_| matches!(stage, Stage::ChangePassword | Stage::Finished));
        rotation.participants.extend(input.peers.keys().chain([&self.node]));
        state.rotation = Some(rotation);
        if stage == Stage::ChangePassword {
            state.password =
                Some(Password::after(state.password.as_ref(), passfile::random_password()?, term));
        }
        self.store(now, state)
    }

    /// Changes the certificate files as the current stage requires.
    fn install(&mut self, input: &Input, effects: &mut Effects) -> io::Result<()> {
        let Some(Rotation { version, stage, authorities: Some(authorities), .. }) = &self.state.rotation
        else {
            return Ok(());
        };
        if *version == self.state.installed {
            return Ok(());
        }
        if !input.has_default_paths {
            return Err(io::Error::other("this node's certificate files are not those in pg_biha"));
        }
        let config = files::install(&self.directory, (self.cluster, self.node), *stage, authorities)?;
        let tls = NewTls { version: *version, config, ends_connections: *stage == Stage::DropOldCa };
        let state = State { installed: *version, ..self.state.clone() };
        files::write_state(&self.directory, &state)?;
        (self.state, effects.tls) = (state, Some(tls));
        Ok(())
    }

    /// A member that reports no password gets the one in `pgpass`.
    fn write_login_file(&self, input: &Input) -> io::Result<()> {
        let Some(own) = self.accepted(input) else { return Ok(()) };
        let mut reported = self.accepted_by(input);
        let lines = input.peers.iter().filter_map(|(id, Peer { host, port, .. })| {
            let password =
                reported.remove(id).or_else(|| passfile::member_password_at(&self.passfile, host, *port))?;
            (password != own).then(|| passfile::for_server(host, *port, &password))
        });
        files::write(&self.directory, LOGIN_FILE, &(lines.collect::<String>() + &passfile::for_member(&own)))
    }

    fn report(&self, input: &Input) -> SecretsReport {
        SecretsReport {
            password: self.state.password.clone(),
            rotation: self.state.rotation.clone(),
            loaded: input.loaded.max(self.loaded_at_start),
            accepted: self.accepted(input),
            has_own_certificates: self.has_own_certificates,
        }
    }

    /// The role gets a new password only when the running members know it. Otherwise the standbys could replay a password
    /// that only a failed leader knows.
    fn login(&mut self, now: Millis, input: &Input) -> Option<Login> {
        let (accepted, in_file) = (self.accepted(input)?, self.file_password());
        let password = self.state.password.as_ref();
        let is_known = |peer: &Peer| peer.report.as_ref().is_some_and(|r| r.password.as_ref() == password);
        if online(input).all(is_known) || now >= self.changed_at + REPORT_TIMEOUT {
            self.distributed = password.map_or(self.distributed, |password| password.version);
        }
        // The server may have replayed a password that this node could not store. If it is elected, it accepts no writes until the followers
        // have logged in, so it must recognize that password.
        let reports = || input.peers.values().filter_map(|peer| peer.report.as_ref());
        let newest =
            reports().filter_map(|report| report.password.as_ref()).chain(password).max_by_key(|p| p.version);
        // If the server has an edited password already, a leader has applied the edit without reporting it.
        let is_edit_applied = in_file.as_ref() == Some(&accepted);
        let wanted = newest.filter(|newest| newest.version == self.distributed && !is_edit_applied);
        let expected: Vec<&String> = newest.map(|p| &p.current).into_iter().chain(&in_file).collect();
        let former =
            newest.iter().flat_map(|p| &p.retired).chain(reports().filter_map(|r| r.accepted.as_ref()));
        let mut candidates = vec![accepted.clone()];
        for candidate in expected.iter().copied().chain(former) {
            if !candidates.contains(candidate) {
                candidates.push(candidate.clone());
            }
        }
        let is_settled = expected.iter().all(|password| **password == accepted);
        Some(Login {
            wanted: wanted.map_or(accepted, |password| password.current.clone()),
            candidates,
            is_settled,
        })
    }

    fn progress(&self, input: &Input) -> Option<Progress> {
        let rotation @ Rotation { version, secret, stage, .. } = self.state.rotation.as_ref()?;
        let waiting_for = self.waiting_for(rotation, input);
        let knows = |report: &SecretsReport| {
            report.rotation.as_ref().is_some_and(|theirs| theirs.version >= *version)
        };
        let is_distributed = online(input).all(|peer| peer.report.as_ref().is_some_and(knows));
        Some(Progress { version: *version, secret: *secret, stage: *stage, waiting_for, is_distributed })
    }

    fn waiting_for(&self, rotation: &Rotation, input: &Input) -> Vec<NodeId> {
        let password = self.state.password.as_ref();
        let has_completed = |report: Option<&SecretsReport>| match (rotation.stage, report) {
            (Stage::Finished, _) => true,
            (_, None) => false,
            (Stage::ChangePassword, Some(report)) => {
                report.password.as_ref() == password
                    && report.accepted.as_ref() == password.map(|p| &p.current)
            }
            (_, Some(report)) => report.loaded == rotation.version,
        };
        let own = self.report(input);
        let mut reports: BTreeMap<_, _> =
            input.peers.iter().map(|(id, peer)| (*id, peer.report.as_ref())).collect();
        reports.insert(self.node, Some(&own));
        reports.into_iter().filter(|(_, report)| !has_completed(*report)).map(|(id, _)| id).collect()
    }

    fn refusal(&self, secret: Secret, input: &Input) -> Option<Refusal> {
        let has = |stage| secret.stages().contains(&stage);
        if !input.has_tls {
            return Some(Refusal::NoTls);
        }
        if input.leads.is_none() {
            return Some(Refusal::NotLeader);
        }
        if let Some(rotation) = self.state.rotation.as_ref().filter(|last| last.stage != Stage::Finished) {
            return Some(match rotation.secret == secret && is_held(rotation, input) {
                true => input.evicted.first().map_or(Refusal::ForcedQuorum, |id| Refusal::Evicted(*id)),
                false => Refusal::Unfinished(rotation.secret),
            });
        }
        if has(Stage::IssueCertificates) && !self.has_own_certificates {
            return Some(Refusal::ForeignCertificates(self.node));
        }
        if let Some(id) = input.evicted.first().filter(|_| has(Stage::DropOldCa)) {
            return Some(Refusal::Evicted(*id));
        }
        let of_peer = input.peers.iter().find_map(|(&id, peer)| match (peer.presence, &peer.report) {
            (Presence::Online, None) => Some(Refusal::NoReport(id)),
            _ if !self.state.accepted_by.contains_key(&id) => Some(Refusal::NoReport(id)),
            (Presence::Repairing, _) if secret == Secret::Password => Some(Refusal::Repairing(id)),
            (_, Some(report)) if has(Stage::IssueCertificates) && !report.has_own_certificates => {
                Some(Refusal::ForeignCertificates(id))
            }
            _ => None,
        });
        // This comes last, because it is the only refusal that an operator can override.
        of_peer
            .or((has(Stage::DropOldCa) && input.epoch > self.allowed_epoch())
                .then_some(Refusal::ForcedQuorum))
    }
}

/// Whether the next stage would end the contact with nodes that a forced quorum has left out.
fn is_held(rotation: &Rotation, input: &Input) -> bool {
    input.epoch > rotation.epoch
        && rotation.secret.stages().contains(&Stage::DropOldCa)
        && matches!(rotation.stage, Stage::TrustNewCa | Stage::IssueCertificates)
}

fn online(input: &Input) -> impl Iterator<Item = &Peer> {
    input.peers.values().filter(|peer| peer.presence == Presence::Online)
}
