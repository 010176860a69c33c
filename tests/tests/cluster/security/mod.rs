//! Accounts, certificates, joining and the audit log.

pub(super) mod accounts;
pub(super) mod acting_users;
pub(super) mod audit;
pub(super) mod certificates;
pub(super) mod joining;
