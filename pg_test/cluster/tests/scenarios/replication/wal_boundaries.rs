//! Wherever a follower's WAL ends, and whatever it has missed, it can follow, be promoted or be rewound: no synchronously
//! acknowledged row is lost, all nodes have the same rows, and none is re-cloned.
//!
//! The name of a case lists its end of WAL, missed timelines, replay, source and next step.
//!
//! A known limit is allowed for: a follower with an incomplete record can stall until its restart in place, if its receiver learns of the
//! new timelines before biha has abandoned that record. So the other servers stay unreachable here until it follows the new leader.

mod case;
mod trial;

use std::collections::BTreeSet;
use std::env;
use std::panic::catch_unwind;

use case::{Case, End};

/// Declares a scenario for each of these cases.
macro_rules! selection {
    ($($name:ident)*) => {
        const SELECTION: &[&str] = &[$(stringify!($name)),*];
        $(
            #[test]
            fn $name() {
                trial::play(Case::named(stringify!($name)));
            }
        )*
    };
}

selection! {
    midpage_none_delayed_archive_follow
    midpage_one_current_follower_follow
    midpage_two_paused_leader_rewind
    midpage_history_behind_referee_promote
    page_none_delayed_referee_promote
    page_one_behind_leader_rewind
    page_two_current_archive_follow
    page_history_paused_follower_promote
    segment_none_current_leader_promote
    segment_one_current_referee_promote
    segment_two_behind_follower_promote
    segment_history_delayed_leader_rewind
    segment_history_paused_archive_follow
    switch_none_paused_referee_promote
    switch_one_behind_archive_follow
    switch_two_delayed_follower_promote
    switch_history_current_leader_rewind
    across_none_current_follower_promote
    across_one_behind_referee_promote
    across_two_delayed_archive_follow
    across_history_paused_leader_rewind
    span2_none_behind_follower_follow
    span2_one_paused_referee_promote
    span2_two_current_archive_follow
    span2_history_delayed_leader_rewind
    span3_none_paused_follower_promote
    span3_one_delayed_leader_follow
    span3_two_behind_referee_promote
    span3_history_current_archive_follow
    span3_history_behind_leader_rewind
}

#[test]
fn the_selection_has_every_possible_pair_of_values() {
    let selected: BTreeSet<_> = SELECTION.iter().flat_map(|name| Case::named(name).pairs()).collect();
    let missing = &Case::all().into_iter().flat_map(Case::pairs).collect::<BTreeSet<_>>() - &selected;
    assert!(missing.is_empty(), "{missing:?}");
}

/// Plays the cases with this end of WAL whose names contain `$CASES`.
fn play_all(end: End) {
    let filter = env::var("CASES").unwrap_or_default();
    let mut cases = Case::all();
    cases.retain(|case| case.name().contains(&filter));
    assert!(!cases.is_empty(), "no case has \"{filter}\" in its name");
    cases.retain(|case| case.end == end);
    let failed = cases.into_iter().filter(|case| catch_unwind(|| trial::play(*case)).is_err());
    let failed: Vec<String> = failed.map(Case::name).collect();
    assert!(failed.is_empty(), "failed cases: {}", failed.join(" "));
}

/// Divides the whole matrix into scenarios that can run side by side.
macro_rules! soak {
    ($($name:ident: $end:ident,)*) => {$(
        #[test]
        #[ignore = "make soak SOAK=boundaries"]
        fn $name() {
            play_all(End::$end);
        }
    )*};
}

soak! {
    all_cases_of_midpage: MidPage,
    all_cases_of_page: Page,
    all_cases_of_segment: Segment,
    all_cases_of_switch: Switch,
    all_cases_of_across: AfterRecordOfTwo,
    all_cases_of_span2: InRecordOfTwo,
    all_cases_of_span3: InRecordOfThree,
}
