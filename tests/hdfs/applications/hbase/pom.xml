<?xml version="1.0" encoding="UTF-8"?>
<!-- The jars of HBase that scripts/hadoop.sh installs. Maven only downloads them. -->
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>quarry</groupId>
  <artifactId>hbase-tests</artifactId>
  <version>0</version>
  <packaging>pom</packaging>
  <!-- The asynchronous WAL calls private classes of Hadoop 3.4. This is the first release of it that runs on Java 25. -->
  <properties><hadoop>3.4.3</hadoop></properties>
  <dependencyManagement>
    <dependencies>
      <dependency>
        <groupId>org.apache.hadoop</groupId><artifactId>hadoop-annotations</artifactId><version>${hadoop}</version>
      </dependency>
      <dependency>
        <groupId>org.apache.hadoop</groupId><artifactId>hadoop-auth</artifactId><version>${hadoop}</version>
      </dependency>
      <dependency>
        <groupId>org.apache.hadoop</groupId><artifactId>hadoop-client</artifactId><version>${hadoop}</version>
      </dependency>
      <dependency>
        <groupId>org.apache.hadoop</groupId><artifactId>hadoop-common</artifactId><version>${hadoop}</version>
      </dependency>
      <dependency>
        <groupId>org.apache.hadoop</groupId><artifactId>hadoop-distcp</artifactId><version>${hadoop}</version>
      </dependency>
      <dependency>
        <groupId>org.apache.hadoop</groupId><artifactId>hadoop-hdfs</artifactId><version>${hadoop}</version>
      </dependency>
      <dependency>
        <groupId>org.apache.hadoop</groupId><artifactId>hadoop-hdfs-client</artifactId><version>${hadoop}</version>
      </dependency>
      <dependency>
        <groupId>org.apache.hadoop</groupId><artifactId>hadoop-mapreduce-client-core</artifactId><version>${hadoop}</version>
      </dependency>
    </dependencies>
  </dependencyManagement>
  <dependencies>
    <dependency>
      <groupId>org.apache.hbase</groupId><artifactId>hbase-server</artifactId><version>2.6.4-hadoop3</version>
    </dependency>
    <!-- ZooKeeper's server needs this, and does not declare it. -->
    <dependency>
      <groupId>org.xerial.snappy</groupId><artifactId>snappy-java</artifactId><version>1.1.10.12</version>
    </dependency>
    <dependency>
      <groupId>org.slf4j</groupId><artifactId>slf4j-reload4j</artifactId><version>1.7.36</version>
    </dependency>
  </dependencies>
</project>
