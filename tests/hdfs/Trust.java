import java.io.BufferedReader;
import java.io.File;
import java.io.InputStreamReader;
import java.net.URI;
import java.nio.charset.StandardCharsets;
import java.security.PrivilegedExceptionAction;
import java.util.Arrays;
import java.util.HashMap;
import java.util.Map;
import org.apache.hadoop.conf.Configuration;
import org.apache.hadoop.fs.FSDataInputStream;
import org.apache.hadoop.fs.FSDataOutputStream;
import org.apache.hadoop.fs.FileSystem;
import org.apache.hadoop.fs.Path;
import org.apache.hadoop.hdfs.DFSOutputStream;
import org.apache.hadoop.hdfs.DistributedFileSystem;
import org.apache.hadoop.io.Text;
import org.apache.hadoop.ipc.RemoteException;
import org.apache.hadoop.security.Credentials;
import org.apache.hadoop.security.UserGroupInformation;
import org.apache.hadoop.security.token.Token;

/**
 * Logs in to gateways in several ways, all from one JVM. Each input line is `CLIENT COMMAND ARGUMENT...`, and is
 * answered by one line: the result, or the simple name of the exception.
 */
public final class Trust {
  private record Client(UserGroupInformation user, FileSystem fs) {}

  private static final Configuration CONF = new Configuration();
  private static final Map<String, Client> CLIENTS = new HashMap<>();
  private static FSDataOutputStream log;

  public static void main(String[] args) throws Exception {
    // Connections stay open, so that a revocation has to reach them.
    CONF.setInt("ipc.client.connection.maxidletime", 600_000);
    BufferedReader input = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
    for (String line; (line = input.readLine()) != null; ) {
      String answer;
      try {
        answer = run(line.split(" "));
      } catch (Exception error) {
        System.err.println(line + ": " + error);
        String name = error instanceof RemoteException remote ? remote.getClassName() : error.getClass().getName();
        answer = name.replaceAll(".*[.$]", "");
      }
      System.out.println(answer);
    }
    System.exit(0);
  }

  private static String run(String[] words) throws Exception {
    Client client = CLIENTS.get(words[0]);
    if (client != null) {
      return client.user.doAs((PrivilegedExceptionAction<String>) () -> use(client.fs, words));
    }
    UserGroupInformation user = user(words[1], words[3]);
    FileSystem fs =
        user.doAs((PrivilegedExceptionAction<FileSystem>) () -> FileSystem.newInstance(new URI(words[2]), CONF));
    CLIENTS.put(words[0], new Client(user, fs));
    return "ok";
  }

  private static UserGroupInformation user(String kind, String argument) throws Exception {
    UserGroupInformation user = UserGroupInformation.createRemoteUser(kind.equals("token") ? "nobody" : argument);
    switch (kind) {
      case "simple" -> {}
      // A YARN container holds tokens of other services, and so opens with SASL.
      case "container" -> user.addToken(new Token<>(new byte[1], new byte[1], new Text("OTHER"), new Text("other")));
      case "proxy" -> user = UserGroupInformation.createProxyUser(argument, UserGroupInformation.createRemoteUser("hive"));
      case "token" -> user.addCredentials(Credentials.readTokenStorageFile(new File(argument), CONF));
      default -> throw new IllegalArgumentException(kind);
    }
    return user;
  }

  private static String use(FileSystem fs, String[] words) throws Exception {
    switch (words[1]) {
      case "mkdir" -> {
        fs.mkdirs(new Path(words[2]));
        return fs.getFileStatus(new Path(words[2])).getOwner();
      }
      // The reader of an open file asks a DataNode for its length, with only the block token.
      case "tail" -> {
        try (FSDataOutputStream out = fs.create(new Path(words[2]))) {
          out.writeUTF("flushed");
          out.hflush();
          try (FSDataInputStream in = fs.open(new Path(words[2]))) {
            return in.readUTF();
          }
        }
      }
      case "gateways" -> {
        return Integer.toString(((DistributedFileSystem) fs).getDataNodeStats().length);
      }
      case "pipeline" -> {
        return Arrays.toString(((DFSOutputStream) log.getWrappedStream()).getPipeline());
      }
      case "log" -> {
        log = log == null ? fs.create(new Path("/log")) : log;
        log.writeBytes(words[2]);
        log.hflush();
        return "flushed";
      }
      case "fetch" -> {
        Token<?> token = fs.getDelegationToken("yarn");
        if (token == null) {
          return "none";
        }
        Credentials credentials = new Credentials();
        credentials.addToken(token.getService(), token);
        credentials.writeTokenStorageFile(new Path("file://" + words[2]), CONF);
        return token.decodeIdentifier().getUser().getUserName();
      }
      case "renew" -> {
        return Long.toString(fs.getDelegationToken("yarn").renew(CONF));
      }
      case "cancel" -> {
        fs.getDelegationToken("yarn").cancel(CONF);
        return "cancelled";
      }
      default -> throw new IllegalArgumentException(words[1]);
    }
  }
}
