<?xml version="1.0" encoding="UTF-8"?>
<!-- The jars of HBase that scripts/hadoop.sh installs. Maven only downloads them. -->
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>quarry</groupId>
  <artifactId>hbase-tests</artifactId>
  <version>0</version>
  <packaging>pom</packaging>
  <dependencies>
    <!-- This brings the Hadoop that HBase was built with, whose private classes the asynchronous WAL calls. -->
    <dependency>
      <groupId>org.apache.hbase</groupId><artifactId>hbase-server</artifactId><version>2.6.4-hadoop3</version>
    </dependency>
    <!-- ZooKeeper's server needs this, and does not declare it. -->
    <dependency>
      <groupId>org.xerial.snappy</groupId><artifactId>snappy-java</artifactId><version>1.1.10.4</version>
    </dependency>
    <dependency>
      <groupId>org.slf4j</groupId><artifactId>slf4j-reload4j</artifactId><version>1.7.36</version>
    </dependency>
  </dependencies>
</project>
