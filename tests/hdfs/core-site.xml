<!-- Hadoop's shell refuses to start without this file. One in HADOOP_CONF_DIR takes its place. -->
<configuration/>
