//! Monitoring and diagnosis for operators, also with wrong clocks.

pub(super) mod browser;
pub(super) mod clocks;
pub(super) mod disks;
pub(super) mod doctor;
pub(super) mod health;
pub(super) mod logs;
pub(super) mod monitoring;
pub(super) mod services;
