import java.io.BufferedReader;
import java.io.FileNotFoundException;
import java.io.IOException;
import java.io.InputStream;
import java.io.InputStreamReader;
import java.io.OutputStream;
import java.net.URI;
import java.security.PrivilegedExceptionAction;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Random;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import org.apache.hadoop.conf.Configuration;
import org.apache.hadoop.fs.FSDataInputStream;
import org.apache.hadoop.fs.FSDataOutputStream;
import org.apache.hadoop.fs.FileSystem;
import org.apache.hadoop.fs.Path;
import org.apache.hadoop.security.UserGroupInformation;

/**
 * The work of scripts/bench/harness/files.py through the HDFS client: Workload URI [KEY=VALUE...].
 *
 * <p>Reads one operation per line and answers with the bytes or files that it handled, so the JVM stays warm:
 * {@code write PATH MIB}, {@code read PATH PASSES}, {@code read-random PATH THREADS SECONDS}, and
 * {@code create|stat|rename|delete|write-small|read-small|hflush|hsync DIRECTORY THREADS SECONDS}.
 */
public final class Workload {
  private static final int MIB = 1 << 20;
  private static final byte[] SMALL_FILE = random(4096);
  /** Larger than a processor's caches, as real data is. */
  private static final byte[] PATTERN = random(32 * MIB);

  private final URI uri;
  private final Configuration conf;
  private final List<FileSystem> clients = new ArrayList<>();
  private final ExecutorService threads = Executors.newCachedThreadPool();

  private Workload(URI uri, Configuration conf) {
    this.uri = uri;
    this.conf = conf;
  }

  public static void main(String[] args) throws Exception {
    Configuration conf = new Configuration();
    // Lets every user write into directories that another one made.
    conf.set("fs.permissions.umask-mode", "000");
    for (int i = 1; i < args.length; i++) {
      String[] setting = args[i].split("=", 2);
      conf.set(setting[0], setting[1]);
    }
    Workload workload = new Workload(URI.create(args[0]), conf);
    try (BufferedReader lines = new BufferedReader(new InputStreamReader(System.in))) {
      for (String line = lines.readLine(); line != null; line = lines.readLine()) {
        System.out.println(workload.run(line.split(" ")));
      }
    } finally {
      workload.threads.shutdownNow();
    }
  }

  private static byte[] random(int length) {
    byte[] bytes = new byte[length];
    new Random(length).nextBytes(bytes);
    return bytes;
  }

  /** Each client is another user, because the threads of one user share a connection to the NameNode. */
  private FileSystem client(int number) throws Exception {
    while (clients.size() <= number) {
      UserGroupInformation user = UserGroupInformation.createRemoteUser("user" + clients.size());
      user.addCredentials(UserGroupInformation.getLoginUser().getCredentials());
      clients.add(user.doAs((PrivilegedExceptionAction<FileSystem>) () -> FileSystem.get(uri, conf)));
    }
    return clients.get(number);
  }

  private long run(String[] words) throws Exception {
    Path path = new Path(words[1]);
    int count = Integer.parseInt(words[2]);
    return switch (words[0]) {
      case "write" -> write(path, count);
      case "read" -> read(path, count);
      default -> inParallel(words[0], path, count, Double.parseDouble(words[3]));
    };
  }

  private long write(Path path, int mebibytes) throws Exception {
    try (OutputStream out = client(0).create(path, false)) {
      for (int n = 0; n < mebibytes; n++) {
        out.write(PATTERN, n % (PATTERN.length / MIB) * MIB, MIB);
      }
    }
    return (long) mebibytes * MIB;
  }

  private long read(Path path, int passes) throws Exception {
    byte[] buffer = new byte[MIB];
    long total = 0;
    for (int pass = 0; pass < passes; pass++) {
      try (InputStream in = client(0).open(path)) {
        for (int length = in.read(buffer); length >= 0; length = in.read(buffer)) {
          total += length;
        }
      }
    }
    return total;
  }

  private long inParallel(String operation, Path directory, int count, double seconds) throws Exception {
    client(count - 1);
    long deadline = System.nanoTime() + (long) (seconds * 1e9);
    List<Callable<Long>> workers = new ArrayList<>();
    for (int number = 0; number < count; number++) {
      FileSystem fs = client(number);
      Path own = new Path(directory, "d" + number);
      workers.add(() -> switch (operation) {
        case "read-random" -> readAtRandom(fs, directory, deadline);
        case "hflush", "hsync" -> writeLog(operation.equals("hsync"), fs, own, deadline);
        default -> handleFiles(operation, fs, own, deadline);
      });
    }
    long total = 0;
    for (Future<Long> worker : threads.invokeAll(workers)) {
      total += worker.get();
    }
    return total;
  }

  private static long readAtRandom(FileSystem fs, Path path, long deadline) throws IOException {
    byte[] buffer = new byte[64 << 10];
    long offsets = fs.getFileStatus(path).getLen() - buffer.length;
    Random random = new Random();
    long reads = 0;
    try (FSDataInputStream in = fs.open(path)) {
      for (; System.nanoTime() < deadline; reads++) {
        in.readFully(random.nextLong(offsets), buffer);
      }
    }
    return reads;
  }

  private static long writeLog(boolean syncs, FileSystem fs, Path path, long deadline) throws IOException {
    long records = 0;
    try (FSDataOutputStream out = fs.create(path, false)) {
      for (; System.nanoTime() < deadline; records++) {
        out.write(SMALL_FILE, 0, 1000);
        if (syncs) {
          out.hsync();
        } else {
          out.hflush();
        }
      }
    }
    return records;
  }

  private static long handleFiles(String operation, FileSystem fs, Path directory, long deadline) throws IOException {
    long files = 0;
    while (System.nanoTime() < deadline && handle(operation, fs, new Path(directory, "f" + files))) {
      files++;
    }
    return files;
  }

  /** Returns false if there is no such file. Only renamed files are deleted. */
  private static boolean handle(String operation, FileSystem fs, Path path) throws IOException {
    switch (operation) {
      case "create" -> fs.create(path, false).close();
      case "stat" -> {
        return fs.exists(path);
      }
      case "rename" -> {
        return fs.rename(path, path.suffix(".renamed"));
      }
      case "delete" -> {
        return fs.delete(path.suffix(".renamed"), false);
      }
      case "write-small" -> {
        try (OutputStream out = fs.create(path, false)) {
          out.write(SMALL_FILE);
        }
      }
      case "read-small" -> {
        try (InputStream in = fs.open(path)) {
          if (!Arrays.equals(in.readNBytes(SMALL_FILE.length), SMALL_FILE)) {
            throw new IOException(path + " has the wrong contents");
          }
        } catch (FileNotFoundException end) {
          return false;
        }
      }
      default -> throw new IllegalArgumentException("unknown operation " + operation);
    }
    return true;
  }
}
