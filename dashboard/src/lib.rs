//! The read-only web dashboard that metaservers serve.
