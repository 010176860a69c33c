//! Hadoop's command line tools, and HDFS clients in other languages.

mod long;
