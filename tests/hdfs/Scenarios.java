import static org.junit.jupiter.api.Assertions.*;

import java.io.File;
import java.io.FileNotFoundException;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.net.Socket;
import java.net.SocketException;
import java.net.URI;
import java.security.PrivilegedExceptionAction;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.EnumSet;
import java.util.HashSet;
import java.util.HexFormat;
import java.util.List;
import java.util.Random;
import java.util.Set;
import java.util.concurrent.Callable;
import java.util.function.IntFunction;
import java.util.stream.Collectors;
import org.apache.hadoop.conf.Configuration;
import org.apache.hadoop.crypto.CryptoProtocolVersion;
import org.apache.hadoop.fs.CreateFlag;
import org.apache.hadoop.fs.FSDataOutputStream;
import org.apache.hadoop.fs.FileAlreadyExistsException;
import org.apache.hadoop.fs.FileSystem;
import org.apache.hadoop.fs.Options.Rename;
import org.apache.hadoop.fs.Path;
import org.apache.hadoop.fs.XAttrSetFlag;
import org.apache.hadoop.fs.permission.AclEntry;
import org.apache.hadoop.fs.permission.FsAction;
import org.apache.hadoop.fs.permission.FsPermission;
import org.apache.hadoop.hdfs.DFSOutputStream;
import org.apache.hadoop.hdfs.DistributedFileSystem;
import org.apache.hadoop.hdfs.HdfsConfiguration;
import org.apache.hadoop.hdfs.NameNodeProxiesClient;
import org.apache.hadoop.hdfs.protocol.AlreadyBeingCreatedException;
import org.apache.hadoop.hdfs.protocol.ClientProtocol;
import org.apache.hadoop.hdfs.protocol.SnapshotAccessControlException;
import org.apache.hadoop.io.EnumSetWritable;
import org.apache.hadoop.ipc.Client;
import org.apache.hadoop.ipc.RemoteException;
import org.apache.hadoop.net.NetUtils;
import org.apache.hadoop.security.AccessControlException;
import org.apache.hadoop.security.Credentials;
import org.apache.hadoop.security.UserGroupInformation;
import org.apache.hadoop.security.token.Token;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.MethodOrderer;
import org.junit.jupiter.api.Order;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.TestInfo;
import org.junit.jupiter.api.TestMethodOrder;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.function.Executable;
import org.junit.jupiter.api.function.ThrowingConsumer;

/**
 * What the contract tests leave out: several gateways, several users, failures and bad peers. Run them with Suite.
 *
 * <p>GATEWAYS lists the addresses of four gateways and GATEWAY_PIDS their processes. The last accepts only tokens, and
 * TOKEN_FILE holds one for anna. The users anna and bob exist, and the group crew has the members hadoop and anna.
 * METRICS is the address of the metaserver's metrics.
 */
@TestMethodOrder(MethodOrderer.OrderAnnotation.class)
@Timeout(180)
public class Scenarios {
  private static final List<String> GATEWAYS = List.of(System.getenv("GATEWAYS").split(","));
  private static final Configuration CONF = new HdfsConfiguration();
  private static final String ALL = "read|write";
  private static final int BLOCK = 1 << 20;
  private static final byte[] DATA = new byte[3 * BLOCK];
  private static final List<Socket> SLOW_PEERS = new ArrayList<>();

  /** Clients of the first two gateways. */
  private static DistributedFileSystem first;
  private static DistributedFileSystem second;

  private Path dir;
  private Path file;

  @BeforeAll
  static void connect() throws Exception {
    new Random(1).nextBytes(DATA);
    CONF.setLong("dfs.blocksize", BLOCK);
    first = client(0, "hadoop");
    second = client(1, "hadoop");
    // They stall before the first byte, in the IPC header, in a frame, and in a data request, while all tests run.
    for (String start : List.of("", "6872", "68727063090000" + "00000100ff", "001c51" + "7f0a")) {
      SLOW_PEERS.add(send(HexFormat.of().parseHex(start)));
    }
  }

  @BeforeEach
  void makeDirectory(TestInfo test) throws IOException {
    dir = new Path("/" + test.getTestMethod().orElseThrow().getName());
    file = new Path(dir, "file");
    first.mkdirs(dir);
  }

  @Test
  void namespaceCallsTakeOneRequestEach() throws Throwable {
    IntFunction<Path> made = n -> new Path(dir, n + "/file");
    IntFunction<Path> moved = n -> new Path(dir, "moved" + n);
    // Create and complete, although the directory is missing.
    assertEquals(2, requestsPer(ALL, n -> first.create(made.apply(n)).close()));
    assertEquals(1, requestsPer(ALL, n -> first.getFileStatus(made.apply(n))));
    assertEquals(1, requestsPer(ALL, n -> first.setPermission(made.apply(n), new FsPermission("600"))));
    assertEquals(1, requestsPer(ALL, n -> first.setOwner(made.apply(n), null, "crew")));
    assertEquals(1, requestsPer(ALL, n -> first.setTimes(made.apply(n), 1, 1)));
    assertEquals(1, requestsPer(ALL, n -> assertEquals(BLOCK, first.listStatus(made.apply(n).getParent())[0].getBlockSize())));
    assertEquals(1, requestsPer(ALL, n -> assertTrue(first.rename(made.apply(n), moved.apply(n)))));
    assertEquals(1, requestsPer(ALL, n -> assertTrue(first.delete(moved.apply(n), true))));
    assertEquals(1, requestsPer(ALL, n -> first.mkdirs(new Path(moved.apply(n), "a/b"))));
    assertEquals(0, requestsPer("write", n -> first.mkdirs(moved.apply(n))));
  }

  @Test
  void commonCallsSendFewReadsToTheMetaserver() throws Throwable {
    write(first, file, 2 * BLOCK + 1);
    assertEquals(1, readsPer(() -> assertEquals(BLOCK, second.getFileStatus(file).getBlockSize())));
    assertEquals(1, readsPer(() -> assertEquals(3, second.getFileBlockLocations(file, 0, DATA.length).length)));
    assertEquals(0, readsPer(() -> first.create(new Path(dir, "empty")).close()));
    try (var in = second.open(file)) {
      assertEquals(0, readsPer(() -> in.readFully(BLOCK, new byte[1000])));
    }
  }

  @Test
  void aNewReaderSeesRewrittenBytes() throws IOException {
    write(first, file, 1000);
    for (int round = 1; round <= 5; round++) {
      assertTrue(first.truncate(file, 0));
      try (FSDataOutputStream out = first.append(file)) {
        out.write(DATA, round, 1000);
      }
      try (var in = second.open(file)) {
        assertArrayEquals(Arrays.copyOfRange(DATA, round, round + 1000), in.readAllBytes());
      }
    }
  }

  @Test
  void anEmptyFileClosesUnderItsHoldersNewerLease() throws IOException {
    FSDataOutputStream abandoned = first.create(file);
    assertTrue(second.recoverLease(file));
    first.append(file).close();
    assertTrue(second.isFileClosed(file));
    assertThrows(IOException.class, abandoned::close);
  }

  @Test
  void flushedBytesAreVisibleToNewReaders() throws IOException {
    try (FSDataOutputStream out = first.create(file)) {
      assertContents(second, file, 0);
      // Within a checksum's piece, at its end, at a block's end, and in the next block.
      for (int end : new int[] {1, 100, 512, 70_001, BLOCK, BLOCK + 1, BLOCK + 700}) {
        writeUpTo(out, end);
        if (end % 2 == 0) {
          out.hflush();
        } else {
          out.hsync();
        }
        assertContents(second, file, end);
        assertFalse(second.isFileClosed(file));
      }
    }
    assertTrue(second.isFileClosed(file));
    assertEquals(BLOCK + 700, second.getFileStatus(file).getLen());
  }

  @Test
  void leaseRecoveryAtAnotherGatewayFencesTheWriter() throws Exception {
    FSDataOutputStream old = first.create(file);
    writeUpTo(old, 1000);
    old.hflush();
    assertRemote(AlreadyBeingCreatedException.class, () -> second.append(file));

    second.recoverLease(file);
    await(() -> second.isFileClosed(file));
    assertThrows(IOException.class, () -> {
      old.write(new byte[500]);
      old.hflush();
    });
    assertContents(second, file, 1000);

    try (FSDataOutputStream out = second.append(file)) {
      writeUpTo(out, 3000);
    }
    try {
      old.close();
    } catch (IOException expected) {
      // Whether closing reports the failure again is up to the client.
    }
    assertContents(first, file, 3000);
  }

  @Test
  void appendsContinueAtAnyOffset() throws Exception {
    write(first, file, 0);
    int turn = 0;
    for (int end : new int[] {10, 10, 600, 1024, BLOCK, BLOCK + 5, 2 * BLOCK + 77}) {
      try (FSDataOutputStream out = (turn++ % 2 == 0 ? first : second).append(file)) {
        writeUpTo(out, end);
      }
      assertContents(first, file, end);
    }
    assertEquals(3, first.getFileBlockLocations(file, 0, Long.MAX_VALUE).length);

    first.truncate(file, BLOCK - 3);
    await(() -> first.isFileClosed(file));
    try (FSDataOutputStream out = second.append(file)) {
      writeUpTo(out, BLOCK + 3);
    }
    assertContents(first, file, BLOCK + 3);
  }

  @Test
  void anOpenFileCanBeRenamed() throws IOException {
    Path moved = new Path(dir, "moved");
    try (FSDataOutputStream out = first.create(file)) {
      writeUpTo(out, 10);
      out.hflush();
      assertTrue(second.rename(file, moved));
      writeUpTo(out, BLOCK + 10);
    }
    assertContents(second, moved, BLOCK + 10);
  }

  @Test
  void aCallThatIsRetriedAtAnotherGatewayHappensOnce() throws Exception {
    ClientProtocol one = proxy(0);
    ClientProtocol other = proxy(1);
    String a = dir + "/a";
    String b = dir + "/b";

    int create = Client.nextCallId();
    long id = attempt(create, 0, () -> create(one, a));
    assertEquals(id, attempt(create, 1, () -> create(other, a)));
    assertTrue(one.complete(a, "writer", null, id));
    assertRemote(FileAlreadyExistsException.class, () -> create(other, a));

    // A second execution would move the new file, or delete it.
    int rename = Client.nextCallId();
    attempt(rename, 0, () -> rename(one, a, b));
    write(first, new Path(a), 5);
    attempt(rename, 1, () -> rename(other, a, b));
    assertContents(first, new Path(a), 5);
    assertContents(first, new Path(b), 0);

    int delete = Client.nextCallId();
    assertTrue(attempt(delete, 0, () -> one.delete(a, false)));
    write(first, new Path(a), 7);
    assertTrue(attempt(delete, 1, () -> other.delete(a, false)));
    assertContents(first, new Path(a), 7);

    // The first attempt of this call never arrived.
    assertTrue(attempt(Client.nextCallId(), 1, () -> other.delete(a, false)));
    assertFalse(first.exists(new Path(a)));
  }

  @Test
  void usersHaveTheirOwnPermissions() throws Exception {
    FileSystem anna = client(1, "anna");
    FileSystem bob = client(1, "bob");
    write(first, file, 10);
    first.setOwner(file, null, "crew");
    first.setPermission(file, new FsPermission("640"));
    assertEquals("hadoop", anna.getFileStatus(file).getOwner());
    assertEquals("crew", anna.getFileStatus(file).getGroup());

    assertContents(anna, file, 10);
    anna.access(file, FsAction.READ);
    assertDenied(() -> bob.open(file).read());
    assertDenied(() -> anna.access(file, FsAction.WRITE));
    assertDenied(() -> anna.append(file));
    assertDenied(() -> anna.truncate(file, 0));
    assertDenied(() -> anna.create(file, true));
    assertDenied(() -> anna.delete(file, false));
    assertDenied(() -> anna.rename(file, new Path(dir, "taken")));
    assertDenied(() -> anna.mkdirs(new Path(dir, "hers")));
    assertDenied(() -> anna.setPermission(file, new FsPermission("666")));
    assertDenied(() -> first.setOwner(file, "anna", null));
    assertDenied(() -> client(0, "root").open(file).read());

    first.setPermission(dir, new FsPermission("1777"));
    write(bob, new Path(dir, "his"), 1);
    assertEquals("bob", first.getFileStatus(new Path(dir, "his")).getOwner());
    assertDenied(() -> anna.delete(new Path(dir, "his"), false));

    first.setPermission(dir, new FsPermission("700"));
    assertDenied(() -> anna.listStatus(dir));
    assertDenied(() -> anna.getFileStatus(file));
    assertContents(first, file, 10);
  }

  @Test
  void aclsGrantAccessAndAreInherited() throws Exception {
    FileSystem bob = client(1, "bob");
    write(first, file, 10);
    first.setPermission(file, new FsPermission("600"));
    first.modifyAclEntries(file, acl("user:bob:r--"));
    assertEquals(acl("user:bob:r--,group::---"), second.getAclStatus(file).getEntries());
    assertEquals(new FsPermission("640"), second.getFileStatus(file).getPermission());
    assertTrue(second.getFileStatus(file).hasAcl());
    assertContents(bob, file, 10);

    first.removeAclEntries(file, AclEntry.parseAclSpec("user:bob", false));
    assertDenied(() -> bob.open(file).read());
    first.setAcl(file, acl("user::rw-,group::---,group:crew:r--,other::---"));
    assertContents(client(0, "anna"), file, 10);
    first.removeAcl(file);
    assertFalse(second.getFileStatus(file).hasAcl());
    assertEquals(new FsPermission("600"), second.getFileStatus(file).getPermission());

    first.modifyAclEntries(dir, acl("default:user:bob:rwx"));
    Path child = new Path(dir, "sub/child");
    first.mkdirs(child.getParent());
    write(first, child, 1);
    bob.append(child).close();
    first.removeDefaultAcl(dir);
    assertEquals(List.of(), second.getAclStatus(dir).getEntries());
  }

  @Test
  void extendedAttributesAreStored() throws IOException {
    write(first, file, 1);
    assertEquals(List.of(), first.listXAttrs(file));
    first.setXAttr(file, "user.a", new byte[] {0, 1, -1});
    first.setXAttr(file, "user.empty", null);
    assertArrayEquals(new byte[] {0, 1, -1}, second.getXAttr(file, "user.a"));
    assertEquals(Set.of("user.a", "user.empty"), second.getXAttrs(file).keySet());
    assertThrows(IOException.class, () -> first.setXAttr(file, "user.a", null, EnumSet.of(XAttrSetFlag.CREATE)));
    assertThrows(IOException.class, () -> first.setXAttr(file, "user.b", null, EnumSet.of(XAttrSetFlag.REPLACE)));
    first.removeXAttr(file, "user.a");
    assertThrows(IOException.class, () -> second.getXAttr(file, "user.a"));
    assertEquals(List.of("user.empty"), second.listXAttrs(file));
  }

  @Test
  void snapshotsKeepContentsAndReportDifferences() throws IOException {
    for (String name : List.of("file", "deleted", "renamed", "same")) {
      write(first, new Path(dir, name), 100);
    }
    first.allowSnapshot(dir);
    assertEquals(dir + "/.snapshot/one", first.createSnapshot(dir, "one").toUri().getPath());
    try (FSDataOutputStream out = first.append(file)) {
      writeUpTo(out, 200);
    }
    first.delete(new Path(dir, "deleted"), false);
    first.rename(new Path(dir, "renamed"), new Path(dir, "target"));
    write(first, new Path(dir, "created"), 1);
    first.createSnapshot(dir, "two");

    assertContents(second, new Path(dir, ".snapshot/one/file"), 100);
    assertContents(second, new Path(dir, ".snapshot/one/deleted"), 100);
    assertContents(second, new Path(dir, ".snapshot/two/file"), 200);
    assertRemote(SnapshotAccessControlException.class, () -> first.create(new Path(dir, ".snapshot/one/new")));
    Set<String> changes = Set.of("M\t.", "M\t./file", "-\t./deleted", "+\t./created", "R\t./renamed -> ./target");
    assertEquals(changes, differences("one", "two"));
    assertEquals(changes, differences("one", ""));
    assertEquals(Set.of(), differences("two", ""));

    first.renameSnapshot(dir, "one", "old");
    first.deleteSnapshot(dir, "two");
    var left = Arrays.stream(second.listStatus(new Path(dir, ".snapshot"))).map(each -> each.getPath().getName());
    assertEquals(List.of("old"), left.toList());
    assertThrows(FileNotFoundException.class, () -> second.open(new Path(dir, ".snapshot/two/file")));
  }

  @Test
  void aTokenFileIdentifiesItsUserWhereSimpleIsRefused() throws Exception {
    first.setPermission(dir, new FsPermission("777"));
    assertDenied(() -> client(3, "anna").getFileStatus(dir));

    Credentials tokens = Credentials.readTokenStorageFile(new File(System.getenv("TOKEN_FILE")), CONF);
    UserGroupInformation holder = UserGroupInformation.createRemoteUser("somebody");
    holder.addCredentials(tokens);
    FileSystem anna = client(3, holder);
    try (FSDataOutputStream out = anna.create(file)) {
      writeUpTo(out, 10);
      out.hflush();
      assertContents(anna, file, 10);
    }
    assertEquals("anna", first.getFileStatus(file).getOwner());

    UserGroupInformation mistaken = UserGroupInformation.createRemoteUser("anna");
    for (Token<?> token : tokens.getAllTokens()) {
      mistaken.addToken(new Token<>(token.getIdentifier(), new byte[32], token.getKind(), token.getService()));
    }
    assertThrows(IOException.class, () -> client(3, mistaken).getFileStatus(dir));
  }

  @Test
  void garbageClosesOnlyItsOwnConnection() throws IOException {
    // Nothing, an IPC header, one that asks for SASL, a wrong version, huge frames, and each data operation.
    var starts = List.of("", "68727063090000", "687270630900df", "68727063080000", "687270630900007fffffff",
        "68727063090000ffffffff", "001c50", "001c51", "001c55", "001c56", "001c00", "001c51ffffffff07");
    Random random = new Random(2);
    try (FSDataOutputStream out = first.create(file)) {
      for (String start : starts) {
        byte[] prefix = HexFormat.of().parseHex(start);
        byte[] garbage = new byte[20_000];
        random.nextBytes(garbage);
        System.arraycopy(prefix, 0, garbage, 0, prefix.length);
        assertClosedByGateway(send(garbage));
        writeUpTo(out, (int) out.getPos() + 100);
        out.hflush();
      }
    }
    assertContents(first, file, 100 * starts.size());
  }

  @Test
  void aFloodOfConnectionsLeavesRoomForOthers() throws Exception {
    List<Socket> flood = new ArrayList<>();
    try {
      // More than a gateway accepts from one address.
      for (int i = 0; i < 1500; i++) {
        flood.add(send(new byte[0], "127.0.0.3"));
      }
      // A new client, so that it needs new connections.
      FileSystem other = client(0, "hadoop");
      write(other, file, 1000);
      assertContents(other, file, 1000);
    } finally {
      for (Socket socket : flood) {
        socket.close();
      }
    }
  }

  @Test
  @Order(Integer.MAX_VALUE - 1)
  void slowPeersAreDisconnected() throws IOException {
    for (Socket peer : SLOW_PEERS) {
      assertClosedByGateway(peer);
    }
  }

  @Test
  @Order(Integer.MAX_VALUE)
  void aWriterSurvivesTheDeathOfItsGateways() throws Exception {
    Configuration inOrder = new Configuration(CONF);
    inOrder.setBoolean("dfs.client.failover.random.order", false);
    FileSystem fs = FileSystem.newInstance(inOrder);
    try (FSDataOutputStream out = fs.create(file)) {
      writeUpTo(out, 1000);
      out.hflush();
      String receiver = ((DFSOutputStream) out.getWrappedStream()).getPipeline()[0].getXferAddr();
      writeUpTo(out, BLOCK / 2);
      // The gateway that answers its calls, and the one that receives its packets.
      for (int gateway : new HashSet<>(List.of(0, GATEWAYS.indexOf(receiver)))) {
        long pid = Long.parseLong(System.getenv("GATEWAY_PIDS").split(",")[gateway]);
        assertTrue(ProcessHandle.of(pid).orElseThrow().destroyForcibly());
      }
      writeUpTo(out, BLOCK - 100);
      out.hflush();
      assertNotEquals(receiver, ((DFSOutputStream) out.getWrappedStream()).getPipeline()[0].getXferAddr());
      writeUpTo(out, DATA.length - 1);
    }
    assertContents(fs, file, DATA.length - 1);
  }

  private static DistributedFileSystem client(int gateway, String user) throws Exception {
    return client(gateway, UserGroupInformation.createRemoteUser(user));
  }

  private static DistributedFileSystem client(int gateway, UserGroupInformation user) throws Exception {
    URI uri = URI.create("hdfs://" + GATEWAYS.get(gateway));
    PrivilegedExceptionAction<FileSystem> open = () -> FileSystem.newInstance(uri, CONF);
    return (DistributedFileSystem) user.doAs(open);
  }

  /** All proxies of a process share one client id. */
  private static ClientProtocol proxy(int gateway) throws IOException {
    return NameNodeProxiesClient.createNonHAProxyWithClientProtocol(NetUtils.createSocketAddr(GATEWAYS.get(gateway)),
        CONF, UserGroupInformation.createRemoteUser("hadoop"), false, null);
  }

  private static <T> T attempt(int callId, int retries, Callable<T> call) throws Exception {
    Client.setCallIdAndRetryCount(callId, retries, null);
    return call.call();
  }

  private static long create(ClientProtocol gateway, String path) throws IOException {
    return gateway.create(path, new FsPermission("644"), "writer", new EnumSetWritable<>(EnumSet.of(CreateFlag.CREATE)),
        false, (short) 3, BLOCK, CryptoProtocolVersion.supported(), null, null).getFileId();
  }

  private static Void rename(ClientProtocol gateway, String from, String to) throws IOException {
    gateway.rename2(from, to, Rename.OVERWRITE);
    return null;
  }

  private Set<String> differences(String from, String to) throws IOException {
    var entries = second.getSnapshotDiffReport(dir, from, to).getDiffList();
    return entries.stream().map(Object::toString).collect(Collectors.toSet());
  }

  private static List<AclEntry> acl(String entries) {
    return AclEntry.parseAclSpec(entries, true);
  }

  private static long readsPer(Executable call) throws Throwable {
    return requestsPer("resolve|extents|other_read", n -> call.execute());
  }

  /** The metaserver's requests with these labels per call, rounded down because the gateways also send their own. */
  private static long requestsPer(String labels, ThrowingConsumer<Integer> call) throws Throwable {
    long calls = 50;
    long before = metaserverRequests(labels);
    for (int n = 0; n < calls; n++) {
      call.accept(n);
    }
    return (metaserverRequests(labels) - before) / calls;
  }

  private static long metaserverRequests(String labels) throws IOException {
    try (var in = URI.create("http://" + System.getenv("METRICS") + "/metrics").toURL().openStream()) {
      return new String(in.readAllBytes()).lines()
          .filter(line -> line.matches("quarry_metaserver_request_duration_seconds_count.*\"(" + labels + ")\".*"))
          .mapToLong(line -> Long.parseLong(line.substring(line.lastIndexOf(' ') + 1)))
          .sum();
    }
  }

  /** Every file of these tests holds a prefix of DATA. */
  private static void writeUpTo(FSDataOutputStream out, int end) throws IOException {
    int start = (int) out.getPos();
    out.write(DATA, start, end - start);
  }

  private static void write(FileSystem fs, Path path, int length) throws IOException {
    try (FSDataOutputStream out = fs.create(path)) {
      writeUpTo(out, length);
    }
  }

  private static void assertContents(FileSystem fs, Path path, int length) throws IOException {
    try (var in = fs.open(path)) {
      assertArrayEquals(Arrays.copyOf(DATA, length), in.readAllBytes());
    }
  }

  private static void assertDenied(Executable call) {
    assertRemote(AccessControlException.class, call);
  }

  /** The client unwraps some remote exceptions and leaves others. */
  private static void assertRemote(Class<? extends IOException> expected, Executable call) {
    IOException thrown = assertThrows(IOException.class, call);
    String name = thrown instanceof RemoteException remote ? remote.getClassName() : thrown.getClass().getName();
    assertEquals(expected.getName(), name, thrown.toString());
  }

  private static void await(Callable<Boolean> condition) throws Exception {
    while (!condition.call()) {
      Thread.sleep(20);
    }
  }

  private static Socket send(byte[] bytes) throws IOException {
    return send(bytes, "127.0.0.2");
  }

  /** Connects to the first gateway from another loopback address than the clients use. */
  private static Socket send(byte[] bytes, String source) throws IOException {
    Socket socket = new Socket();
    socket.bind(new InetSocketAddress(source, 0));
    socket.connect(NetUtils.createSocketAddr(GATEWAYS.get(0)));
    socket.getOutputStream().write(bytes);
    return socket;
  }

  private static void assertClosedByGateway(Socket socket) throws IOException {
    try (socket) {
      socket.setSoTimeout(90_000);
      socket.getInputStream().readAllBytes();
    } catch (SocketException reset) {
      // The gateway closed it with input unread. A timeout is not of this class.
    }
  }
}
