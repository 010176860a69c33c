//! Errors as Hadoop clients see them: the name of a Java class, and a message.

use quarry_common::{Code, Error, Kind};
use std::fmt;

pub(crate) type Result<T, E = RemoteError> = std::result::Result<T, E>;

macro_rules! classes {
    ($($class:ident = $name:literal,)*) => {
        /// The exception that a client throws. Clients decide by it whether to retry or fail over.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum Class { $($class,)* }

        impl Class {
            pub fn java_name(self) -> &'static str {
                match self { $(Class::$class => $name,)* }
            }
        }
    };
}

classes! {
    Io = "java.io.IOException",
    EndOfFile = "java.io.EOFException",
    FileNotFound = "java.io.FileNotFoundException",
    UnsupportedOperation = "java.lang.UnsupportedOperationException",
    BadParameter = "java.lang.IllegalArgumentException",
    Security = "java.lang.SecurityException",
    Sasl = "javax.security.sasl.SaslException",
    IllegalArgument = "org.apache.hadoop.HadoopIllegalArgumentException",
    FileAlreadyExists = "org.apache.hadoop.fs.FileAlreadyExistsException",
    InvalidPath = "org.apache.hadoop.fs.InvalidPathException",
    ParentNotDirectory = "org.apache.hadoop.fs.ParentNotDirectoryException",
    PathIsNotDirectory = "org.apache.hadoop.fs.PathIsNotDirectoryException",
    PathIsNotEmptyDirectory = "org.apache.hadoop.fs.PathIsNotEmptyDirectoryException",
    Acl = "org.apache.hadoop.hdfs.protocol.AclException",
    AlreadyBeingCreated = "org.apache.hadoop.hdfs.protocol.AlreadyBeingCreatedException",
    DiskQuotaExceeded = "org.apache.hadoop.hdfs.protocol.DSQuotaExceededException",
    NameQuotaExceeded = "org.apache.hadoop.hdfs.protocol.NSQuotaExceededException",
    PathComponentTooLong = "org.apache.hadoop.hdfs.protocol.FSLimitException$PathComponentTooLongException",
    SnapshotAccessControl = "org.apache.hadoop.hdfs.protocol.SnapshotAccessControlException",
    Snapshot = "org.apache.hadoop.hdfs.protocol.SnapshotException",
    ReplicaNotFound = "org.apache.hadoop.hdfs.server.datanode.ReplicaNotFoundException",
    LeaseExpired = "org.apache.hadoop.hdfs.server.namenode.LeaseExpiredException",
    SafeMode = "org.apache.hadoop.hdfs.server.namenode.SafeModeException",
    VersionMismatch = "org.apache.hadoop.ipc.RPC$VersionMismatch",
    Retriable = "org.apache.hadoop.ipc.RetriableException",
    NoSuchMethod = "org.apache.hadoop.ipc.RpcNoSuchMethodException",
    NoSuchProtocol = "org.apache.hadoop.ipc.RpcNoSuchProtocolException",
    RpcServer = "org.apache.hadoop.ipc.RpcServerException",
    Standby = "org.apache.hadoop.ipc.StandbyException",
    AccessControl = "org.apache.hadoop.security.AccessControlException",
    Authorization = "org.apache.hadoop.security.authorize.AuthorizationException",
    InvalidToken = "org.apache.hadoop.security.token.SecretManager$InvalidToken",
}

impl Class {
    pub fn error(self, message: impl Into<String>) -> RemoteError {
        RemoteError::new(self, message)
    }

    fn of(code: Code) -> Class {
        match code {
            Code::NotFound | Code::Stale => Class::FileNotFound,
            Code::Exists => Class::FileAlreadyExists,
            Code::NotDirectory => Class::ParentNotDirectory,
            Code::NotEmpty => Class::PathIsNotEmptyDirectory,
            Code::AccessDenied | Code::NotPermitted => Class::AccessControl,
            Code::Invalid | Code::OutOfRange | Code::TooBig => Class::IllegalArgument,
            Code::NameTooLong => Class::PathComponentTooLong,
            Code::ReadOnly => Class::SnapshotAccessControl,
            Code::ClusterFull | Code::DiskFull | Code::QuotaExceeded => Class::DiskQuotaExceeded,
            Code::FileQuotaExceeded => Class::NameQuotaExceeded,
            Code::NotSupported => Class::UnsupportedOperation,
            // This gateway is cut off or revoked, and another one may not be.
            Code::NotLeader | Code::WrongRole => Class::Standby,
            // A retry has the same call id, so it is applied at most once.
            Code::SessionLost | Code::UnknownOutcome => Class::Retriable,
            _ => match code.kind() {
                Kind::Unavailable => Class::Standby,
                Kind::Retry | Kind::Refresh => Class::Retriable,
                _ => Class::Io,
            },
        }
    }
}

/// The failure of a call.
#[derive(Clone, Debug)]
pub(crate) struct RemoteError {
    pub class: Class,
    pub message: String,
}

impl RemoteError {
    pub fn new(class: Class, message: impl Into<String>) -> RemoteError {
        RemoteError {
            class,
            message: message.into(),
        }
    }

    /// Prefixes the message with a path or an operation.
    pub fn context(mut self, what: impl fmt::Display) -> RemoteError {
        let prefix = format!("{what}: ");
        if !self.message.starts_with(&prefix) {
            self.message.insert_str(0, &prefix);
        }
        self
    }

    /// Whether the same call may succeed later or at another gateway.
    pub fn is_transient(&self) -> bool {
        matches!(self.class, Class::Retriable | Class::Standby)
    }
}

impl fmt::Display for RemoteError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl From<Error> for RemoteError {
    fn from(error: Error) -> RemoteError {
        Class::of(error.code).error(error.text)
    }
}

impl From<prost::DecodeError> for RemoteError {
    fn from(error: prost::DecodeError) -> RemoteError {
        Class::RpcServer.error(format!("malformed request: {error}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_retry_outages_and_never_a_posix_error() {
        for code in Code::ALL {
            let error = RemoteError::from(Error::new(*code, "text"));
            match code.kind() {
                Kind::Retry | Kind::Refresh | Kind::Unavailable => {
                    assert!(error.is_transient(), "{code:?}")
                }
                Kind::Fenced => {}
                _ => assert!(!error.is_transient(), "{code:?}"),
            }
        }
    }
}
