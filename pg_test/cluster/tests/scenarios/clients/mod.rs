//! How applications reach the cluster: drivers, proxies, poolers and addresses.

pub mod applications;
pub mod behind_a_proxy;
pub mod bihactl_proxy;
pub mod client_config;
pub mod documented_strings;
pub mod drivers;
pub mod keepalived;
pub mod load_balancer;
pub mod pooler;
pub mod poolers;
pub mod two_balancers;
pub mod virtual_ip;
pub mod waiting_logins;
