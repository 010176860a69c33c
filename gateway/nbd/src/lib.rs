//! The NBD gateway. It serves volumes as block devices.
