import java.io.OutputStream;
import java.nio.file.Files;
import java.nio.file.Path;
import org.apache.hadoop.conf.Configuration;
import org.apache.hadoop.mapred.JobConf;
import org.apache.hadoop.mapreduce.v2.MiniMRYarnCluster;
import org.apache.hadoop.util.ShutdownHookManager;

/**
 * Runs YARN and a job history server on the default file system until standard input ends: MiniYarn CONF_DIR.
 * Writes the settings for its clients there, and then prints "ready". Its files go below the working directory.
 */
public final class MiniYarn {
  private static final String SMALL_JVM = "-Xmx300m -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -XX:-UsePerfData";

  public static void main(String[] args) throws Exception {
    Configuration conf = new JobConf();
    conf.set("mapreduce.application.classpath", System.getProperty("java.class.path"));
    String java = "JAVA_HOME=" + System.getProperty("java.home");
    conf.set("yarn.app.mapreduce.am.admin.user.env", java);
    conf.set("mapreduce.admin.user.env", java);
    conf.set("yarn.app.mapreduce.am.command-opts", SMALL_JVM);
    conf.set("mapreduce.map.java.opts", SMALL_JVM);
    conf.set("mapreduce.reduce.java.opts", SMALL_JVM);
    conf.setInt("mapreduce.task.io.sort.mb", 16);
    conf.setBoolean("mapreduce.map.speculative", false);
    conf.setBoolean("mapreduce.reduce.speculative", false);
    // The application master and two tasks run at a time.
    conf.setInt("yarn.app.mapreduce.am.resource.mb", 1024);
    conf.setInt("yarn.minicluster.yarn.nodemanager.resource.memory-mb", 3072);
    conf.setBoolean("yarn.nodemanager.disk-health-checker.enable", false);

    MiniMRYarnCluster cluster = new MiniMRYarnCluster("yarn", 1);
    cluster.init(conf);
    cluster.start();
    // This ends the containers too, and runs before Hadoop closes its file systems.
    ShutdownHookManager.get().addShutdownHook(cluster::stop, 100);
    // Each of the two is read after a file of defaults, which overrides earlier settings.
    for (String name : new String[] {"mapred-site.xml", "yarn-site.xml"}) {
      try (OutputStream out = Files.newOutputStream(Path.of(args[0], name))) {
        cluster.getConfig().writeXml(out);
      }
    }
    System.out.println("ready");
    System.in.transferTo(OutputStream.nullOutputStream());
    System.exit(0);
  }
}
