import static org.junit.jupiter.api.Assertions.*;

import java.io.IOException;
import java.util.Arrays;
import java.util.EnumSet;
import java.util.Random;
import java.util.zip.CRC32C;
import org.apache.hadoop.conf.Configuration;
import org.apache.hadoop.fs.CreateFlag;
import org.apache.hadoop.fs.FSDataInputStream;
import org.apache.hadoop.fs.FSDataOutputStream;
import org.apache.hadoop.fs.Path;
import org.apache.hadoop.hdfs.DistributedFileSystem;
import org.apache.hadoop.hdfs.HdfsConfiguration;
import org.apache.hadoop.hdfs.client.HdfsDataOutputStream;
import org.apache.hadoop.hdfs.client.HdfsDataOutputStream.SyncFlag;
import org.apache.hadoop.util.CrcUtil;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** Random writes, flushes and appends under the client settings that change packets. Run them with Suite. */
@Timeout(180)
public class Writers {
  private static final int BLOCK = 1_024_000;
  private static final byte[] DATA = new byte[16 << 20];

  static {
    new Random(1).nextBytes(DATA);
  }

  @Test
  void defaults() throws IOException {
    exercise("defaults");
  }

  @Test
  void largePackets() throws IOException {
    exercise("large", "dfs.client-write-packet-size", "1000000");
  }

  @Test
  void smallPacketsInASmallWindow() throws IOException {
    exercise("small", "dfs.client-write-packet-size", "16384", "dfs.client.write.max-packets-in-flight", "8");
  }

  @Test
  void otherCrcs() throws IOException {
    exercise("crc32", "dfs.checksum.type", "CRC32", "dfs.bytes-per-checksum", "100");
  }

  @Test
  void noCrcs() throws IOException {
    exercise("null", "dfs.checksum.type", "NULL");
  }

  private static void exercise(String name, String... settings) throws IOException {
    Configuration conf = new HdfsConfiguration();
    conf.setLong("dfs.blocksize", BLOCK);
    conf.set("dfs.checksum.combine.mode", "COMPOSITE_CRC");
    for (int i = 0; i < settings.length; i += 2) {
      conf.set(settings[i], settings[i + 1]);
    }
    Random random = new Random(name.hashCode());
    Path file = new Path("/writers", name);
    try (var fs = (DistributedFileSystem) DistributedFileSystem.newInstance(conf)) {
      FSDataOutputStream out = fs.create(file);
      int end = 0;
      for (int step = 0; step < 20; step++) {
        int len = 1 + random.nextInt(random.nextBoolean() ? 700 : 700_000);
        out.write(DATA, end, len);
        end += len;
        switch (step % 5) {
          case 0 -> out.hflush();
          case 1 -> out.hsync();
          case 2 -> {
            out.close();
            out = fs.append(file);
          }
          case 3 -> ((HdfsDataOutputStream) out).hsync(EnumSet.of(step == 13 ? SyncFlag.END_BLOCK : SyncFlag.UPDATE_LENGTH));
          default -> {
            out.close();
            out = fs.append(file, EnumSet.of(CreateFlag.APPEND, CreateFlag.NEW_BLOCK), 4096, null);
          }
        }
        try (FSDataInputStream in = fs.open(file)) {
          int from = random.nextInt(end);
          in.seek(from);
          assertArrayEquals(Arrays.copyOfRange(DATA, from, end), in.readAllBytes(), "step " + step);
        }
      }
      out.close();
      assertEquals((end + BLOCK - 1) / BLOCK, fs.getFileBlockLocations(file, 0, end).length);
      for (int len : new int[] {end, BLOCK, BLOCK + 1, 77}) {
        CRC32C crc = new CRC32C();
        crc.update(DATA, 0, len);
        assertEquals((int) crc.getValue(), CrcUtil.readInt(fs.getFileChecksum(file, len).getBytes(), 0));
      }
    }
  }
}
