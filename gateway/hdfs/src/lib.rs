//! The HDFS gateway. One process plays NameNode and DataNode for unchanged Hadoop clients.

pub mod proto;
