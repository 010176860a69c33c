import java.io.File;
import org.apache.hadoop.conf.Configuration;
import org.apache.hadoop.fs.Path;
import org.apache.hadoop.fs.permission.FsPermission;
import org.apache.hadoop.hdfs.HdfsConfiguration;
import org.apache.hadoop.hdfs.MiniDFSCluster;

/**
 * Runs a real HDFS until it is killed: RealHdfs FOLDER PORT DATANODES [KEY=VALUE...]. Prints "ready" when it serves.
 */
public final class RealHdfs {
  public static void main(String[] args) throws Exception {
    Configuration conf = new HdfsConfiguration();
    conf.set("dfs.namenode.fs-limits.min-block-size", "0");
    for (int i = 3; i < args.length; i++) {
      String[] setting = args[i].split("=", 2);
      conf.set(setting[0], setting[1]);
    }
    // Without a host name of their own, the DataNodes listen on loopback.
    boolean ownAddresses = conf.get("dfs.datanode.hostname") != null;
    MiniDFSCluster cluster = new MiniDFSCluster.Builder(conf, new File(args[0]))
        .nameNodePort(Integer.parseInt(args[1]))
        .nameNodeHttpPort(conf.getInt("http.port", 0))
        .numDataNodes(Integer.parseInt(args[2]))
        .checkDataNodeAddrConfig(ownAddresses)
        .checkDataNodeHostConfig(ownAddresses)
        .skipFsyncForTesting(!conf.getBoolean("dfs.datanode.synconclose", false))
        .build();
    cluster.waitActive();
    cluster.getFileSystem().setPermission(new Path("/"), new FsPermission((short) 0777));
    System.out.println("ready at " + cluster.getURI());
    Thread.currentThread().join();
  }
}
