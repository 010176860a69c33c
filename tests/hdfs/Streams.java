import java.io.IOException;
import java.io.InputStream;
import java.io.OutputStream;
import java.net.URI;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Random;
import java.util.concurrent.Callable;
import java.util.concurrent.CyclicBarrier;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import org.apache.hadoop.conf.Configuration;
import org.apache.hadoop.fs.FileSystem;
import org.apache.hadoop.fs.Path;

/** Writes files at the same time, and then reads and checks them at the same time: Streams DIRECTORY_URI FILES MIB. */
public final class Streams {
  public static void main(String[] args) throws Exception {
    FileSystem fs = FileSystem.get(URI.create(args[0]), new Configuration());
    int files = Integer.parseInt(args[1]);
    int mebibytes = Integer.parseInt(args[2]);
    CyclicBarrier allOpen = new CyclicBarrier(files);
    List<Callable<Void>> streams = new ArrayList<>();
    for (int i = 0; i < files; i++) {
      Path path = new Path(args[0], "stream-" + i);
      byte[] data = new byte[1 << 20];
      new Random(i).nextBytes(data);
      streams.add(() -> {
        try (OutputStream out = fs.create(path)) {
          allOpen.await(10, TimeUnit.MINUTES);
          for (int n = 0; n < mebibytes; n++) {
            out.write(data);
          }
        }
        try (InputStream in = fs.open(path)) {
          allOpen.await(10, TimeUnit.MINUTES);
          for (int n = 0; n < mebibytes; n++) {
            if (!Arrays.equals(in.readNBytes(data.length), data)) {
              throw new IOException(path + " differs in mebibyte " + n);
            }
          }
        }
        return null;
      });
    }
    ExecutorService threads = Executors.newFixedThreadPool(files);
    try {
      for (Future<Void> stream : threads.invokeAll(streams)) {
        stream.get();
      }
    } finally {
      threads.shutdown();
    }
  }
}
