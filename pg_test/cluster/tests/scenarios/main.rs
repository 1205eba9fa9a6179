//! Scenarios with real servers. Each file has one subject, and begins with one sentence that says what it shows.
//!
//! Each scenario makes a cluster of its own. In one process they run one after the other (`--test-threads=1`), because their
//! timing matters. Several processes can run at the same time, each with a scenario that `--exact` names.

/// The name of the test that contains this.
macro_rules! test_name {
    () => {{
        fn here() {}
        let path = std::any::type_name_of_val(&here).rsplit("::");
        path.skip(1).find(|part| *part != "{{closure}}").expect("a function has a name")
    }};
}

mod adding_nodes;
mod addresses;
mod ansible;
mod applications;
mod archive;
mod archives;
mod autoreclone;
mod backup_tools;
mod behind_a_proxy;
mod bihactl_json;
mod bihactl_proxy;
mod bihactl_run;
mod bihactl_tls;
mod busy_leader;
mod callbacks;
mod certificates;
mod changed_by_others;
mod chaos;
mod cluster_parameters;
mod coming_from;
mod common;
mod configuration_files;
mod copies;
mod damaged_pages;
mod doctor;
mod documented_strings;
mod durability;
mod encryption;
mod error_details;
mod event_command;
mod fence_command;
mod fenced_server;
mod flw_ro;
mod follower_restart;
mod force_quorum;
mod forecast;
mod foreign_files;
mod freeze_of_leader;
mod harness_on_plain_servers;
mod history_survives_failover;
mod hostile_sql;
mod http_admin;
mod http_checks;
mod http_limits;
mod http_programs;
mod keepalived;
mod kept_slots;
mod kill9_backend;
mod kill9_postmaster;
mod late_rewind;
mod load_balancer;
mod log_levels;
mod logical_slots;
mod lossless;
mod lost_site;
mod lost_transactions;
mod major_upgrade;
mod membership_under_load;
mod minnodes_read_only;
mod older_memory;
mod one_server_per_directory;
mod one_way_firewall;
mod only_on_the_leader;
mod open_subtransactions;
mod operators_stop_wins;
mod partition_of_leader;
mod pooler;
mod power_loss;
mod prepared_transactions;
mod probed_leader;
mod procedures;
mod promotion_by_hand;
mod quick_start;
mod receiver_stop;
mod referee;
mod referee_with_wal;
mod relaxed_mode;
mod replication_clients;
mod restart_in_place;
mod restore;
mod rewind_interrupted;
mod rotation;
mod schedule;
mod service_mode;
mod settings_from_any_node;
mod settling;
mod several_timelines;
mod shown_settings;
mod sick_leader;
mod silent_loss_of_leader;
mod sites;
mod stalled_follower;
mod stands_aside;
mod stream_breaks;
mod switchover;
mod switchover_drain;
mod switchover_target_dies;
mod switchover_waits;
mod synchronous;
mod timeline_gap;
mod trial_start;
mod two_leaders;
mod unconfigured;
mod under_lag;
mod upgrade;
mod virtual_ip;
mod waiting_parameters;
mod wal_checks;
mod wal_of_others;
mod wal_removed;
mod way_out_and_back;
mod whole_cluster_restart;
mod without_biha;
mod worker_signals;
