import static org.junit.jupiter.api.Assertions.*;

import java.io.IOException;
import java.security.PrivilegedExceptionAction;
import java.util.Random;
import org.apache.hadoop.conf.Configuration;
import org.apache.hadoop.fs.FileSystem;
import org.apache.hadoop.fs.Path;
import org.apache.hadoop.fs.permission.FsPermission;
import org.apache.hadoop.hdfs.HdfsConfiguration;
import org.apache.hadoop.ipc.RemoteException;
import org.apache.hadoop.security.UserGroupInformation;
import org.apache.hadoop.security.token.Token;
import org.apache.hadoop.security.token.delegation.AbstractDelegationTokenIdentifier;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.function.Executable;

/**
 * Kerberos, proxy users and tokens, as HDFS and a gateway must both serve them. Run it with Suite.
 *
 * <p>KEYTAB has the keys of all users. hive may impersonate anna, hdfs is the superuser, and all may write to /.
 */
public final class Secured {
  private interface Work<T> {
    T run(FileSystem fs) throws Exception;
  }

  private final Configuration conf = new HdfsConfiguration();

  Secured() {
    conf.setInt("ipc.client.connect.max.retries.on.sasl", 0);
    conf.setInt("dfs.client.failover.max.attempts", 0);
  }

  private static UserGroupInformation login(String name) throws IOException {
    return UserGroupInformation.loginUserFromKeytabAndReturnUGI(name + "@TEST", System.getenv("KEYTAB"));
  }

  private static UserGroupInformation proxy(String name, String service) throws IOException {
    return UserGroupInformation.createProxyUser(name, login(service));
  }

  private static UserGroupInformation holder(Token<?> token) {
    var user = UserGroupInformation.createRemoteUser("task");
    user.addToken(token);
    return user;
  }

  private <T> T as(UserGroupInformation user, Work<T> work) throws Exception {
    return user.doAs((PrivilegedExceptionAction<T>) () -> work.run(FileSystem.newInstance(conf)));
  }

  /** Writes and reads a file, and returns its owner. */
  private String write(UserGroupInformation user, String name) throws Exception {
    byte[] data = new byte[300_001];
    new Random(1).nextBytes(data);
    System.arraycopy("MARKER".getBytes(), 0, data, 100, 6);
    Path path = new Path("/MARKER-" + name);
    return as(user, fs -> {
      try (var out = FileSystem.create(fs, path, new FsPermission("600"))) {
        out.write(data, 0, 1001);
        out.hflush();
        out.write(data, 1001, data.length - 1001);
      }
      try (var in = fs.open(path)) {
        assertArrayEquals(data, in.readAllBytes());
      }
      return fs.getFileStatus(path).getOwner();
    });
  }

  private static String fails(String expected, Executable work) {
    IOException error = assertThrows(IOException.class, work);
    String name = error instanceof RemoteException remote ? remote.getClassName() : error.getClass().getName();
    assertTrue(name.endsWith(expected), error.toString());
    return error.getMessage();
  }

  @Test
  void onlyTheOwnerAndTheSuperuserReadAPrivateFile() throws Exception {
    assertEquals("anna", write(login("anna"), "private"));
    Path path = new Path("/MARKER-private");
    String text = fails("AccessControlException", () -> as(login("yarn"), fs -> fs.open(path)));
    assertTrue(text.startsWith("Permission denied: user=yarn") && text.contains(path.toString()), text);
    assertEquals("yarn", as(login("hdfs/localhost"), fs -> {
      assertEquals(300_001, fs.open(path).readAllBytes().length);
      fs.setOwner(path, "yarn", null);
      return fs.getFileStatus(path).getOwner();
    }));
  }

  @Test
  void aProxyNeedsARule() throws Exception {
    assertEquals("anna", write(proxy("anna", "hive/localhost"), "proxied"));
    fails("AuthorizationException", () -> write(proxy("hdfs", "hive/localhost"), "refused"));
    fails("AuthorizationException", () -> write(proxy("anna", "yarn"), "refused"));
  }

  @Test
  void aTokenIsRenewedAndCancelledByItsRenewer() throws Exception {
    Token<?> token = as(proxy("anna", "hive/localhost"), fs -> fs.getDelegationToken("yarn@TEST"));
    var identifier = (AbstractDelegationTokenIdentifier) token.decodeIdentifier();
    assertEquals("yarn", identifier.getRenewer().toString());
    assertEquals(7 * 86_400e3, identifier.getMaxDate() - identifier.getIssueDate(), 60e3);
    assertEquals("anna", write(holder(token), "token"));
    fails("IOException", () -> as(holder(token), fs -> fs.getDelegationToken("yarn")));

    Work<Long> renew = fs -> token.renew(conf);
    Work<Void> cancel = fs -> {
      token.cancel(conf);
      return null;
    };
    fails("AccessControlException", () -> as(login("anna"), renew));
    fails("AccessControlException", () -> as(login("hadoop"), cancel));
    assertEquals(86_400e3, as(login("yarn"), renew) - System.currentTimeMillis(), 60e3);
    as(login("yarn"), cancel);
    fails("InvalidToken", () -> write(holder(token), "refused"));
    fails("InvalidToken", () -> as(login("yarn"), renew));
  }

  @Test
  void dataIsProtectedWithoutAes() throws Exception {
    conf.unset("dfs.encrypt.data.transfer.cipher.suites");
    assertEquals("anna", write(login("anna"), "wrapped"));
  }

  @Test
  void aClientWithoutTheRequiredProtectionIsRefused() {
    conf.set("hadoop.rpc.protection", "authentication");
    assertThrows(IOException.class, () -> write(login("anna"), "refused"));
  }
}
