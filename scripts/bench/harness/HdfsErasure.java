import java.io.File;
import java.io.IOException;
import java.io.InputStream;
import java.io.OutputStream;
import java.nio.file.Files;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Locale;
import java.util.stream.Stream;
import org.apache.hadoop.conf.Configuration;
import org.apache.hadoop.fs.Path;
import org.apache.hadoop.hdfs.DistributedFileSystem;
import org.apache.hadoop.hdfs.HdfsConfiguration;
import org.apache.hadoop.hdfs.MiniDFSCluster;
import org.apache.hadoop.hdfs.protocol.DatanodeID;
import org.apache.hadoop.hdfs.protocol.DatanodeInfo;
import org.apache.hadoop.hdfs.protocol.LocatedBlock;
import org.apache.hadoop.hdfs.protocol.LocatedBlocks;
import org.apache.hadoop.io.IOUtils;
import org.apache.hadoop.io.erasurecode.ErasureCodeNative;

/**
 * The HDFS half of bench/erasure.sh: HdfsErasure FOLDER LOCAL_FILE FILES FILES_TO_READ. Prints KEY=VALUE lines, with
 * rates in MiB/s.
 */
public final class HdfsErasure {
  private static final int MIB = 1 << 20;
  private static final String POLICY = "RS-6-3-1024k";

  private interface Work {
    void run() throws Exception;
  }

  public static void main(String[] args) {
    // The cluster's threads would keep the JVM alive.
    try {
      measure(new File(args[0]), Files.readAllBytes(new File(args[1]).toPath()), Integer.parseInt(args[2]),
          Integer.parseInt(args[3]));
      Runtime.getRuntime().halt(0);
    } catch (Throwable error) {
      error.printStackTrace();
      Runtime.getRuntime().halt(1);
    }
  }

  private static void measure(File folder, byte[] data, int files, int filesToRead) throws Exception {
    Configuration conf = new HdfsConfiguration();
    conf.setBoolean("dfs.datanode.synconclose", true);
    conf.setBoolean("dfs.namenode.redundancy.considerLoad", false);
    // With the defaults, a rebuild this small would mostly wait for the NameNode's next round.
    conf.set("dfs.heartbeat.interval", "1s");
    conf.set("dfs.namenode.redundancy.interval.seconds", "1s");
    conf.setInt("dfs.namenode.replication.work.multiplier.per.iteration", 100);
    conf.setInt("dfs.namenode.replication.max-streams", 100);
    conf.setInt("dfs.namenode.replication.max-streams-hard-limit", 100);
    MiniDFSCluster cluster = new MiniDFSCluster.Builder(conf, folder)
        .numDataNodes(10)
        .storagesPerDatanode(1)
        .skipFsyncForTesting(false)
        .build();
    cluster.waitActive();
    DistributedFileSystem fs = cluster.getFileSystem();
    List<Path> replicated = paths("/replicated", files);
    List<Path> coded = paths("/coded", files);
    for (Path path : replicated) {
      try (OutputStream out = fs.create(path, (short) 3)) {
        out.write(data);
      }
    }
    readRate(fs, replicated.subList(0, filesToRead), data.length);
    report("replicated", readRate(fs, replicated.subList(0, filesToRead), data.length));

    fs.enableErasureCodingPolicy(POLICY);
    fs.mkdirs(new Path("/coded"));
    fs.setErasureCodingPolicy(new Path("/coded"), POLICY);
    long total = (long) files * data.length;
    report("encode", rate(total, () -> {
      for (int i = 0; i < files; i++) {
        IOUtils.copyBytes(fs.open(replicated.get(i)), fs.create(coded.get(i)), MIB, true);
      }
    }));
    fs.delete(new Path("/replicated"), true);
    report("space", (double) stripedBytes(folder) / total);
    readRate(fs, coded.subList(0, filesToRead), data.length);
    report("healthy", readRate(fs, coded.subList(0, filesToRead), data.length));

    DatanodeID lost = cluster.getDataNodes().get(0).getDatanodeId();
    long lostBytes = stripedBytes(cluster.getInstanceStorageDir(0, 0));
    cluster.stopDataNode(0);
    report("degraded", readRate(fs, coded.subList(0, filesToRead), data.length));
    report("rebuild", rate(lostBytes, () -> {
      cluster.setDataNodeDead(lost);
      long deadline = System.nanoTime() + 180_000_000_000L;
      while (!isRebuilt(fs, coded, lost)) {
        if (System.nanoTime() > deadline) {
          throw new IOException("the rebuild timed out");
        }
        Thread.sleep(250);
      }
    }));
    for (Path path : coded) {
      try (InputStream in = fs.open(path)) {
        if (!Arrays.equals(in.readNBytes(data.length), data)) {
          throw new IOException(path + " differs");
        }
      }
    }
    System.out.println("coder=" + (ErasureCodeNative.isNativeCodeLoaded() ? "ISA-L" : "Java"));
  }

  private static List<Path> paths(String directory, int files) {
    List<Path> paths = new ArrayList<>();
    for (int i = 1; i <= files; i++) {
      paths.add(new Path(directory, Integer.toString(i)));
    }
    return paths;
  }

  private static void report(String key, double value) {
    System.out.printf(Locale.ROOT, "%s=%.3f%n", key, value);
  }

  private static double rate(long bytes, Work work) throws Exception {
    long begun = System.nanoTime();
    work.run();
    return bytes * 1e9 / MIB / (System.nanoTime() - begun);
  }

  /** The median of three passes. */
  private static double readRate(DistributedFileSystem fs, List<Path> paths, int fileLength) throws Exception {
    byte[] buffer = new byte[8 * MIB];
    double[] rates = new double[3];
    for (int i = 0; i < rates.length; i++) {
      rates[i] = rate((long) paths.size() * fileLength, () -> {
        for (Path path : paths) {
          try (InputStream in = fs.open(path)) {
            for (int left = fileLength; left > 0; left -= buffer.length) {
              IOUtils.readFully(in, buffer, 0, Math.min(left, buffer.length));
            }
          }
        }
      });
    }
    Arrays.sort(rates);
    return rates[1];
  }

  /** The bytes of the striped blocks and their checksums below a folder. Striped blocks have negative ids. */
  private static long stripedBytes(File folder) {
    File[] children = folder.listFiles();
    if (children == null) {
      return folder.getName().startsWith("blk_-") ? folder.length() : 0;
    }
    return Stream.of(children).mapToLong(HdfsErasure::stripedBytes).sum();
  }

  private static boolean isRebuilt(DistributedFileSystem fs, List<Path> paths, DatanodeID lost) throws IOException {
    for (Path path : paths) {
      LocatedBlocks groups = fs.getClient().getLocatedBlocks(path.toString(), 0, Long.MAX_VALUE);
      for (LocatedBlock group : groups.getLocatedBlocks()) {
        Stream<String> nodes = Stream.of(group.getLocations()).map(DatanodeInfo::getDatanodeUuid);
        if (nodes.filter(node -> !node.equals(lost.getDatanodeUuid())).count() < 9) {
          return false;
        }
      }
    }
    return true;
  }
}
