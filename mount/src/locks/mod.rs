//! What locks need beyond the handlers of their requests.

pub mod claims;
pub mod closes;
