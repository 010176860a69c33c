//! Taking disks and dataservers out of service.

use crate::client::Client;
use crate::meta::expect_reply;
use quarry_common::error::Result;
use quarry_common::ids::ServerId;
use quarry_common::wire::meta::AdminOp;
use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::wire::meta::retirement::{
    Device, Impact, RetirementOp, RetirementReply, Retirements,
};

impl Client {
    /// Returns the drains, pending removals and maintenance windows.
    ///
    /// # Errors
    /// `NotSupported` if the leader runs the first release; otherwise the same as [`Client::admin`].
    pub async fn retirements(&self) -> Result<Retirements> {
        self.retire(RetirementOp::List).await
    }

    /// Starts moving all data off a disk or a dataserver. [`Client::retirements`] shows the progress.
    ///
    /// # Errors
    /// `Busy` if too few hosts would remain or the only replica of some data is down; `ClusterFull` if the data does
    /// not fit; `NotFound`; `NotPermitted` unless the user is an admin; `NotSupported` below feature level 2.
    pub async fn drain(&self, device: Device) -> Result<Retirements> {
        self.retire(RetirementOp::Drain(device)).await
    }

    /// Cancels a drain or a pending removal. Data moves back by itself.
    ///
    /// # Errors
    /// `NotFound`; `NotPermitted` unless the user is an admin; `NotSupported` below feature level 2.
    pub async fn undrain(&self, device: Device) -> Result<Retirements> {
        self.retire(RetirementOp::Undrain(device)).await
    }

    /// Drains a disk or a dataserver, after which the leader removes it for good. With `force`, data that only its
    /// disks may have is given up.
    ///
    /// # Errors
    /// Same as [`Client::drain`].
    pub async fn remove_device(&self, device: Device, force: bool) -> Result<Retirements> {
        self.retire(RetirementOp::Remove { device, force }).await
    }

    /// Lets a dataserver be down for the next `seconds` without a rebuild. 0 ends the window.
    ///
    /// # Errors
    /// `Busy` if reads or writes would stop without it, unless `force` is set; `Invalid` for more than a week;
    /// otherwise the same as [`Client::undrain`].
    pub async fn set_maintenance(
        &self,
        server: ServerId,
        seconds: u32,
        force: bool,
    ) -> Result<Retirements> {
        let op = RetirementOp::Maintain {
            server,
            seconds,
            force,
        };
        self.retire(op).await
    }

    /// Computes the effect of losing all these disks, dataservers and racks at once. Changes nothing.
    ///
    /// # Errors
    /// `NotFound`; `NotPermitted` unless the user is an admin.
    pub async fn what_if(&self, devices: Vec<Device>, racks: Vec<String>) -> Result<Impact> {
        let op = RetirementOp::WhatIf { devices, racks };
        let reply = self.admin(AdminOp::Retirement(op)).await?;
        expect_reply!(reply, AdminReply::Retirement(RetirementReply::Impact(impact)) => impact, "the effect of a failure")
    }

    async fn retire(&self, op: RetirementOp) -> Result<Retirements> {
        let reply = self.admin(AdminOp::Retirement(op)).await?;
        expect_reply!(reply, AdminReply::Retirement(RetirementReply::List(list)) => list, "the drains")
    }
}
