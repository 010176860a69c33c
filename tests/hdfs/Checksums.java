import static org.junit.jupiter.api.Assertions.*;

import java.io.IOException;
import java.net.URI;
import java.util.List;
import java.util.Random;
import org.apache.hadoop.conf.Configuration;
import org.apache.hadoop.fs.FSDataOutputStream;
import org.apache.hadoop.fs.FileChecksum;
import org.apache.hadoop.fs.FileSystem;
import org.apache.hadoop.fs.Path;
import org.apache.hadoop.hdfs.HdfsConfiguration;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;

/** Compares the file checksums of fs.defaultFS with those of the HDFS at REAL_HDFS. Run it with Suite. */
public class Checksums {
  private static final Configuration CONF = new HdfsConfiguration();

  @ParameterizedTest
  @CsvSource({
    // The block size, the first length, and the bytes that are appended.
    "134217728, 0, 0",
    "134217728, 1, 511",
    "134217728, 70000, 70001",
    "1048576, 1048576, 1",
    "1048576, 3000000, 1200000",
    "1049088, 2098176, 513",
    "4194304, 9000001, 100",
  })
  void bothModesAgreeWithHdfs(long blockSize, int length, int appended) throws IOException {
    Path path = new Path("/checksums/" + blockSize + "-" + length);
    List<URI> both = List.of(URI.create(System.getenv("REAL_HDFS")), FileSystem.getDefaultUri(CONF));
    for (URI uri : both) {
      write(FileSystem.get(uri, CONF).create(path, false, 4096, (short) 1, blockSize), length);
    }
    compare(both, path, length);
    for (URI uri : both) {
      write(FileSystem.get(uri, CONF).append(path), appended);
    }
    compare(both, path, length + appended);
  }

  private static void write(FSDataOutputStream out, int length) throws IOException {
    byte[] bytes = new byte[length];
    new Random(length).nextBytes(bytes);
    try (out) {
      out.write(bytes);
    }
  }

  private static void compare(List<URI> both, Path path, long length) throws IOException {
    for (String mode : List.of("MD5MD5CRC", "COMPOSITE_CRC")) {
      Configuration conf = new Configuration(CONF);
      conf.set("dfs.checksum.combine.mode", mode);
      try (FileSystem real = FileSystem.newInstance(both.get(0), conf);
          FileSystem quarry = FileSystem.newInstance(both.get(1), conf)) {
        FileChecksum expected = real.getFileChecksum(path);
        assertNotNull(expected);
        assertEquals(expected, quarry.getFileChecksum(path), mode);
        // distcp asks for the checksum of a prefix before it appends.
        long prefix = length * 2 / 3;
        assertEquals(real.getFileChecksum(path, prefix), quarry.getFileChecksum(path, prefix), mode + " of a prefix");
      }
    }
  }
}
