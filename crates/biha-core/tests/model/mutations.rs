//! Each rule that docs/internals/consensus.md marks is switched off once, and the property that needs it must fail.

use super::mutation::Mutation;
use super::properties::{
    consumers_go_on, last_leader, s1_one_leader as s1, s2_one_gate as s2, s3_no_loss as s3,
    s4_timelines as s4, s5_memory as s5, s6_configuration as s6,
};
use super::safety::bites;
use super::scenario::Scenario;
use super::scenarios as in_;

macro_rules! mutations {
    ($($(#[$doc:meta])* $name:ident: $mutation:ident in $scenario:ident, $faults:literal breaks $property:ident;)*) => {
        $($(#[$doc])* #[test] fn $name() {
            let model = Scenario { mutation: Some(Mutation::$mutation), ..in_::$scenario() };
            bites(model, $faults, $property::NAME);
        })*
    };
}

mutations! {
    /// The state file is written before any message that depends on it.
    a_vote_is_written_before_it_is_told: ToldBeforeWritten in failover, 1 breaks s5;
    /// A missing state file is not replaced by an empty one.
    a_node_without_memory_does_not_come_back: MemoryLost in failover, 1 breaks s5;
    /// An incarnation that is older than one seen before is refused.
    older_lives_are_not_heard: OldLivesHeard in put_back, 2 breaks s3;
    /// So is another incarnation with the same number.
    second_copies_are_not_heard: SecondCopiesHeard in put_back_by_one, 2 breaks s3;
    /// Members remember the incarnations of others after a restart.
    lives_that_were_met_are_remembered: MetForgotten in put_back, 2 breaks s1;

    /// A node that has received a heartbeat neither votes nor stands for as long as that promises.
    heartbeats_bind: StickinessOff in outages, 1 breaks s2;
    /// After a restart a node is silent for the longest promise that it ever gave.
    promises_outlive_a_start: PromisesForgotten in cut_off, 2 breaks s2;
    /// The lease is shorter than the promise.
    leases_are_shorter_than_promises: LeaseTooLong in outages, 1 breaks s2;
    /// It is shorter by as much as the clocks may differ.
    leases_leave_a_margin: LeaseWithoutMargin in outages, 1 breaks s2;

    /// A voter stops receiving WAL before it agrees.
    receivers_stop_before_a_vote: ReceiverNotStopped in lossless, 1 breaks s3;
    /// That lasts over a restart: every start begins without a leader to stream from, and a node never
    /// streams from the leader of a lower term again.
    receivers_stay_stopped_over_a_start: ReceiverKeptOverStart in cut_off_lossless, 1 breaks s3;
    /// A server in production never votes and never stands.
    servers_in_production_do_not_vote: ProductionHidden in respawn_lossless, 2 breaks s3;
    /// A voter refuses a candidate that has less WAL.
    positions_are_compared: PositionNotCompared in lossless, 1 breaks s3;
    /// After WAL was fetched from a voter that cannot lead, the position is read again.
    what_was_fetched_is_read: FetchBelieved in holder_that_cannot_lead, 1 breaks s3;
    what_a_referee_has_sent_is_read: FetchBelieved in referee_with_wal, 1 breaks s3;
    /// Positions are compared by timeline first.
    positions_are_compared_by_timeline_first: TimelineNotCompared in two_tails, 1 breaks s3;
    /// A candidate checks its own vote like any other, so it does not stand with WAL on an unelected
    /// timeline.
    wal_that_nobody_elected_does_not_stand: UnelectedWalForgotten in by_hand, 2 breaks s3;

    /// The timeline number is the term.
    timeline_numbers_are_terms: NextFreeTimeline in change_of_sides, 2 breaks s4;
    /// Every new term begins with a standby and opens a new timeline.
    new_terms_open_new_timelines: TimelineGoesOn in outages, 2 breaks s4;

    /// A voter refuses a candidate that has an older configuration.
    configurations_are_compared: ConfigNotCompared in missed_change, 2 breaks s6;
    /// A new leader accepts no change until a quorum has the newest configuration under its own term.
    new_leaders_republish_first: RepublishNotAwaited in two_changes, 1 breaks s6;

    /// The controller shuts the gate before it closes any connection.
    the_gate_dies_before_the_good_bye: GateOutlivesController in outages, 1 breaks s2;
    /// A controller that starts shuts the gate first.
    a_start_shuts_the_gate: WordKeptOverStart in respawn, 2 breaks s2;
    /// No incarnation resumes a leadership that it did not win itself.
    leaderships_are_not_resumed: LeadershipResumed in respawn, 2 breaks s2;
    /// A voter does not believe a candidate which says that the leader is dead.
    claims_are_not_believed: ClaimBelieved in outages, 1 breaks s2;

    /// After a hand-over was cancelled, the gate opens only on acknowledgements with the new number.
    a_cancelled_hand_over_reopens_on_new_words: CancelledHandoverReopens in unanswered_hand_over, 1 breaks s2;
    /// A voter releases the target from its promise only in the hand-over whose number it has last heard.
    a_cancelled_exemption_is_over: CancelledExemptionKept in unanswered_hand_over, 1 breaks s2;

    /// In relaxed mode commits wait for fewer standbys only once a quorum has that configuration.
    relaxing_waits_for_a_quorum: RelaxedAtOnce in relaxing, 1 breaks s3;
    /// The same holds if two of four voters lose their votes.
    relaxing_by_two_votes_waits_for_a_quorum: RelaxedAtOnce in two_votes, 1 breaks s3;
    /// A standby whose vote was taken gets it back when it has all that was acknowledged without it.
    returned_standbys_catch_up_before_they_vote: ReturnedAtOnce in relaxed, 1 breaks s3;
    /// An absent member gets its vote back only when another standby has all commits.
    standbys_catch_up_before_an_absent_member_votes: ReturnedAtOnce in returned_vote, 1 breaks s3;

    /// A consumer outside of the cluster gets WAL only once enough followers have it.
    consumers_are_held_back: ConsumerNotHeldBack in consumer, 1 breaks consumers_go_on;
    /// A member that is down counts as long as it can be elected.
    consumers_wait_for_absent_members: ConsumerAwaitsOnlyLiveMembers in consumer_beside_referee, 1 breaks consumers_go_on;
    /// It counts until a quorum knows that it cannot.
    consumers_wait_for_a_settled_configuration: ConsumerTrustsUnsettledConfig in consumer_while_relaxing, 1 breaks consumers_go_on;
    /// The rule holds during a shutdown, too.
    consumers_are_held_back_during_a_shutdown: ConsumerReleasedAtShutdown in consumer_during_shutdown, 1 breaks consumers_go_on;

    /// With `sync_sites` a commit waits for the other site.
    commits_wait_for_the_other_site: SiteCopyNotAwaited in no_copy_at_other_site, 0 breaks s3;
    /// A commit beyond `max_loss` waits.
    commits_wait_at_the_bound: BoundNotAwaited in max_loss, 1 breaks s3;
    /// The next leader is one of the followers within the bound.
    leaders_are_within_the_bound: PositionNotCompared in max_loss, 1 breaks s3;
    /// A leader that is shut down reports the end of its WAL.
    a_shutdown_reports_the_end_of_the_wal: EndUnreported in shutdown, 2 breaks s3;
}

/// A refused connection proves nothing, since a firewall may refuse on behalf of a living leader.
#[test]
fn refusals_prove_nothing() {
    let mut model = in_::refused();
    model.options.trust_refused = true;
    model.mutation = Some(Mutation::RefusalTrusted);
    bites(model, 2, s2::NAME);
}

/// Nor does it prove to a leader that it is the last one.
#[test]
fn refusals_leave_others_that_could_lead() {
    let mut model = in_::refused();
    model.options.trust_refused = true;
    model.mutation = Some(Mutation::RefusalTrusted);
    bites(model, 2, last_leader::NAME);
}

/// Lossless only if k + 1 + nquorum is more than the number of all voters, referees without WAL included.
#[test]
fn referees_count_as_voters() {
    let model = in_::five_with_two_referees();
    assert!(!model.config.lossless().0 && in_::lossless().config.lossless().0);
    bites(Scenario { mutation: Some(Mutation::RefereesNotCounted), ..model }, 1, s3::NAME);
}
