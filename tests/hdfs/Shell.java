import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import org.apache.hadoop.fs.FileSystem;
import org.apache.hadoop.fs.FsShell;
import org.apache.hadoop.hdfs.HdfsConfiguration;
import org.apache.hadoop.util.ToolRunner;

/**
 * Runs each line of standard input as the arguments of `hdfs dfs`, in one JVM. The output and errors of each go to
 * standard output, followed by a line "== exit CODE".
 */
public final class Shell {
  public static void main(String[] args) throws Exception {
    System.setErr(System.out);
    var lines = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
    for (String line = lines.readLine(); line != null; line = lines.readLine()) {
      int code = ToolRunner.run(new HdfsConfiguration(), new FsShell(), line.split(" "));
      // A cached file system would ignore the -D options of the next command.
      FileSystem.closeAll();
      System.out.println("\n== exit " + code);
    }
  }
}
