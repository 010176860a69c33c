import static org.junit.jupiter.api.Assertions.*;
import static org.junit.jupiter.api.Assumptions.assumeTrue;

import java.io.ByteArrayOutputStream;
import java.io.FileNotFoundException;
import java.io.IOException;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.EnumSet;
import java.util.List;
import java.util.Set;
import java.util.TreeSet;
import java.util.stream.IntStream;
import org.apache.hadoop.HadoopIllegalArgumentException;
import org.apache.hadoop.conf.Configuration;
import org.apache.hadoop.fs.FileAlreadyExistsException;
import org.apache.hadoop.fs.FileSystem;
import org.apache.hadoop.fs.Options.Rename;
import org.apache.hadoop.fs.ParentNotDirectoryException;
import org.apache.hadoop.fs.Path;
import org.apache.hadoop.fs.PathIsNotEmptyDirectoryException;
import org.apache.hadoop.fs.SafeModeAction;
import org.apache.hadoop.fs.XAttrSetFlag;
import org.apache.hadoop.fs.permission.AclEntry;
import org.apache.hadoop.fs.permission.FsPermission;
import org.apache.hadoop.hdfs.DistributedFileSystem;
import org.apache.hadoop.hdfs.HdfsConfiguration;
import org.apache.hadoop.hdfs.protocol.AclException;
import org.apache.hadoop.hdfs.protocol.AlreadyBeingCreatedException;
import org.apache.hadoop.hdfs.protocol.DSQuotaExceededException;
import org.apache.hadoop.hdfs.protocol.NSQuotaExceededException;
import org.apache.hadoop.hdfs.protocol.SnapshotAccessControlException;
import org.apache.hadoop.hdfs.protocol.SnapshotException;
import org.apache.hadoop.hdfs.server.namenode.SafeModeException;
import org.apache.hadoop.ipc.RemoteException;
import org.apache.hadoop.security.AccessControlException;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.TestInfo;
import org.junit.jupiter.api.function.Executable;

/**
 * The results and exceptions of namespace calls. Run them with Suite.
 *
 * <p>With REAL_HDFS set, they run as the superuser of a real HDFS, which shows that the expectations are its behavior.
 * Otherwise the client drops the first response to every call, so that each call is also tested as a retry.
 */
public class Namespace {
  private static final boolean IS_QUARRY = System.getenv("REAL_HDFS") == null;
  private static final DistributedFileSystem FS = connect(IS_QUARRY);

  private Path dir;

  @BeforeEach
  void makeDirectory(TestInfo test) throws IOException {
    dir = new Path("/" + test.getTestMethod().orElseThrow().getName());
    FS.mkdirs(dir);
  }

  /** The admin has limited the directory to 1.5 MiB and two files. */
  @Test
  void quotasAreShownAndEnforced() throws IOException {
    assumeTrue(IS_QUARRY);
    Path limited = new Path("/limited");
    try (var out = FS.create(new Path(limited, "a"), true, 4096, (short) 1, 1 << 20)) {
      out.write(new byte[1 << 20]);
    }
    var second = FS.create(new Path(limited, "b"), true, 4096, (short) 1, 1 << 20);
    assertFails(DSQuotaExceededException.class, () -> {
      second.write(1);
      second.close();
    });
    assertFails(NSQuotaExceededException.class, () -> FS.mkdirs(new Path(limited, "c")));
    var usage = FS.getQuotaUsage(limited);
    assertEquals(List.of(3L, 3L, 9L << 19, 3L << 20),
        List.of(usage.getQuota(), usage.getFileAndDirectoryCount(), usage.getSpaceQuota(), usage.getSpaceConsumed()));
    assertFails(AccessControlException.class, () -> FS.setQuota(limited, 100, 1L << 40));
    assertTrue(FS.delete(new Path(limited, "a"), false));
    assertTrue(FS.mkdirs(new Path(limited, "c")));
  }

  @Test
  void renameAnswersFalseAndMovesIntoDirectories() throws IOException {
    write("a", "b", "d/a");
    assertFalse(FS.rename(at("missing"), at("c")));
    assertFalse(FS.rename(at("missing"), at("missing")));
    assertFalse(FS.rename(at("a"), at("b")));
    assertFalse(FS.rename(at("a"), at("d")));
    assertFalse(FS.rename(at("d"), at("d")));
    assertFalse(FS.rename(at("d"), at("d/below")));
    assertTrue(FS.rename(at("a"), dir));
    assertFails(ParentNotDirectoryException.class, () -> FS.rename(at("a"), at("b/c")));
    assertTrue(FS.rename(at("b"), at("d")));
    assertEquals("b", read(at("d/b")));
  }

  @Test
  void rename2ThrowsAndCanOverwrite() throws IOException {
    write("a", "b", "full/f", "d/f");
    FS.mkdirs(at("empty"));
    assertFails(FileNotFoundException.class, () -> FS.rename(at("missing"), at("b"), Rename.NONE));
    assertFails(FileNotFoundException.class, () -> FS.rename(at("a"), at("missing/a"), Rename.NONE));
    assertFails(FileAlreadyExistsException.class, () -> FS.rename(at("a"), at("b"), Rename.NONE));
    assertFails(FileAlreadyExistsException.class, () -> FS.rename(at("a"), at("a"), Rename.OVERWRITE));
    assertFails(ParentNotDirectoryException.class, () -> FS.rename(at("a"), at("b/c"), Rename.OVERWRITE));
    assertFails(IOException.class, () -> FS.rename(at("a"), at("empty"), Rename.OVERWRITE));
    assertFails(IOException.class, () -> FS.rename(at("d"), at("a"), Rename.OVERWRITE));
    assertFails(IOException.class, () -> FS.rename(at("d"), at("full"), Rename.OVERWRITE));
    assertFails(IOException.class, () -> FS.rename(at("d"), at("d/below"), Rename.NONE));
    FS.rename(at("a"), at("b"), Rename.OVERWRITE);
    FS.rename(at("d"), at("empty"), Rename.OVERWRITE);
    FS.rename(at("full"), at("trashed"), Rename.TO_TRASH);
    assertEquals("a", read(at("b")));
    assertEquals(List.of("b", "empty", "trashed"), names(dir));
  }

  @Test
  void implicitParentsGetTheModesOfHdfs() throws IOException {
    FS.mkdirs(at("a/b"), new FsPermission("440"));
    assertEquals(new FsPermission("740"), FS.getFileStatus(at("a")).getPermission());
    assertEquals(new FsPermission("440"), FS.getFileStatus(at("a/b")).getPermission());
    write("a/c/d/f");
    assertEquals(new FsPermission("740"), FS.getFileStatus(at("a/c/d")).getPermission());
    assertFails(FileNotFoundException.class, () -> FS.mkdir(at("x/y"), new FsPermission("755")));
    assertFails(FileAlreadyExistsException.class, () -> FS.mkdirs(at("a/c/d/f")));
    assertFails(ParentNotDirectoryException.class, () -> FS.mkdirs(at("a/c/d/f/g/h")));
    assertFails(PathIsNotEmptyDirectoryException.class, () -> FS.delete(at("a"), false));
    assertTrue(FS.delete(at("a"), true));
  }

  @Test
  void concatAndTruncateChangeClosedFilesOnly() throws IOException {
    write("t", "one", "two");
    try (var open = FS.create(at("open"))) {
      assertFails(HadoopIllegalArgumentException.class, () -> FS.concat(at("t"), paths("one", "open")));
      assertFails(AlreadyBeingCreatedException.class, () -> FS.truncate(at("open"), 0));
    }
    assertFails(HadoopIllegalArgumentException.class, () -> FS.concat(at("t"), paths("one", "one")));
    assertFails(FileNotFoundException.class, () -> FS.concat(at("t"), paths("one", "missing")));
    FS.concat(at("t"), paths("two", "one"));
    assertEquals("ttwoone", read(at("t")));
    assertEquals(List.of("open", "t"), names(dir));
    assertFails(HadoopIllegalArgumentException.class, () -> FS.truncate(at("t"), 8));
    assertFails(FileNotFoundException.class, () -> FS.truncate(dir, 0));
    assertTrue(FS.truncate(at("t"), 4));
    assertEquals("ttwo", read(at("t")));
  }

  @Test
  void attributesAreReportedBack() throws IOException {
    write("f", "d/gg");
    FS.setTimes(at("f"), 1234, 5678);
    FS.setTimes(at("f"), -1, 9000);
    assertTrue(FS.setReplication(at("f"), (short) 7));
    assertFalse(FS.setReplication(at("d"), (short) 7));
    var status = FS.getFileStatus(at("f"));
    assertEquals(List.of(1234L, 9000L), List.of(status.getModificationTime(), status.getAccessTime()));
    assertEquals(7, status.getReplication());
    assertEquals(FS.getDefaultBlockSize(dir), status.getBlockSize());

    FS.setXAttr(at("f"), "user.a", new byte[1], EnumSet.of(XAttrSetFlag.CREATE));
    assertEquals(List.of("user.a"), FS.listXAttrs(at("f")));
    FS.removeXAttr(at("f"), "user.a");
    assertFails(AccessControlException.class, () -> FS.setXAttr(at("f"), "system.a", null));
    assertFails(AclException.class, () -> FS.modifyAclEntries(at("f"), acl("default:other::r--")));
    assertFails(AclException.class, () -> FS.setAcl(at("f"), acl("user::rwx")));
    FS.modifyAclEntries(at("d"), acl("default:other::---"));
    assertEquals(acl("default:user::rwx,default:group::r-x,default:other::---"), FS.getAclStatus(at("d")).getEntries());

    var summary = FS.getContentSummary(dir);
    assertEquals(List.of(5L, 2L, 2L, -1L),
        List.of(summary.getLength(), summary.getFileCount(), summary.getDirectoryCount(), summary.getQuota()));
    assertEquals(4, FS.getQuotaUsage(dir).getFileAndDirectoryCount());
    assertEquals("HOT", FS.getStoragePolicy(dir).getName());
    assertNull(FS.getErasureCodingPolicy(dir));
    assertNull(FS.getEZForPath(dir));
    assertFalse(FS.listEncryptionZones().hasNext());
    assertTrue(FS.getDataNodeStats().length > 0);
    assertEquals(0, FS.getSlowDatanodeStats().length);
  }

  @Test
  void snapshotDifferencesFollowTheConventionsOfHdfs() throws IOException {
    write("a/changed", "a/gone", "old/x/y", "replaced", "moved", "to/kept");
    FS.allowSnapshot(dir);
    FS.createSnapshot(dir, "one");
    FS.rename(at("a"), at("to/b"));
    FS.truncate(at("to/b/changed"), 0);
    FS.delete(at("to/b/gone"), false);
    FS.delete(at("old"), true);
    write("to/b/new", "tree/x/y", "replaced");
    FS.setPermission(at("replaced"), new FsPermission("600"));
    FS.rename(at("moved"), at("tree/moved"));
    FS.createSnapshot(dir, "two");

    Set<String> both = Set.of("M .", "M ./a", "M ./a/changed", "M ./to", "+ ./replaced", "- ./replaced");
    Set<String> forward = new TreeSet<>(both);
    forward.addAll(Set.of("R ./a -> ./to/b", "R ./moved -> ./tree/moved", "+ ./a/new", "+ ./tree", "- ./a/gone", "- ./old"));
    Set<String> backward = new TreeSet<>(both);
    backward.addAll(Set.of("R ./to/b -> ./a", "R ./tree/moved -> ./moved", "- ./a/new", "- ./tree", "+ ./a/gone", "+ ./old"));
    // Two snapshots are compared with getSnapshotDiffReportListing, and the present with getSnapshotDiffReport.
    assertEquals(forward, differences("one", "two"));
    assertEquals(forward, differences("one", ""));
    assertEquals(backward, differences("two", "one"));
    assertEquals(backward, differences("", "one"));
    assertEquals(Set.of(), differences("one", "one"));
    assertFails(SnapshotException.class, () -> differences("one", "missing"));
  }

  @Test
  void snapshotsAreListedAndProtected() throws IOException {
    write("d/f");
    FS.allowSnapshot(dir);
    Path unnamed = FS.createSnapshot(dir);
    assertTrue(unnamed.getName().matches("s\\d{8}-\\d{6}\\.\\d{3}"), unnamed.toString());
    FS.renameSnapshot(dir, unnamed.getName(), "z");
    FS.createSnapshot(dir, "a");
    assertEquals(List.of("a", "z"), names(at(".snapshot")));
    assertTrue(FS.getFileStatus(at(".snapshot")).isDirectory());
    assertEquals(at(".snapshot/a").toString(),
        Arrays.stream(FS.getSnapshotListing(dir)).map(each -> each.getFullPath().toString()).sorted().findFirst().get());
    assertTrue(Arrays.stream(FS.getSnapshottableDirListing())
        .anyMatch(each -> each.getFullPath().equals(dir) && each.getSnapshotNumber() == 2));
    assertEquals(3, FS.getContentSummary(at(".snapshot/z/d")).getLength());
    assertTrue(FS.listFiles(at(".snapshot/z"), true).next().getBlockLocations().length > 0);

    assertFails(SnapshotException.class, () -> FS.createSnapshot(dir, "a"));
    assertFails(SnapshotException.class, () -> FS.deleteSnapshot(dir, "missing"));
    assertFails(SnapshotException.class, () -> FS.disallowSnapshot(dir));
    assertFails(SnapshotException.class, () -> FS.delete(dir, true));
    assertFails(SnapshotAccessControlException.class, () -> FS.delete(at(".snapshot/a/d"), true));
    assertEquals("d/f", read(at("d/f")));
    FS.deleteSnapshot(dir, "a");
    FS.deleteSnapshot(dir, "z");
    FS.disallowSnapshot(dir);
    assertTrue(FS.delete(dir, true));
  }

  @Test
  void aFileIdFollowsItsFileAndRespectsPermissions() throws IOException {
    write("d/f");
    Path byId = new Path("/.reserved/.inodes/" + FS.getClient().getFileInfo(at("d/f").toString()).getFileId());
    FS.rename(at("d"), at("e"));
    assertEquals("d/f", read(byId));
    if (IS_QUARRY) {
      FS.setPermission(at("e"), new FsPermission("600"));
      assertFails(AccessControlException.class, () -> read(byId));
      FS.setPermission(at("e"), new FsPermission("700"));
    }
    write("e/f");
    assertFails(FileNotFoundException.class, () -> read(byId));
    assertEquals("e/f", read(new Path("/.reserved/raw" + at("e/f"))));
  }

  @Test
  void safeModeRefusesChangesAtEveryGateway() throws IOException {
    write("f");
    assertTrue(FS.setSafeMode(SafeModeAction.ENTER));
    try {
      // Each new client picks a gateway at random.
      for (int i = 0; i < 6; i++) {
        assertFails(SafeModeException.class, () -> connect(false).delete(at("f"), false));
      }
      assertEquals("f", read(at("f")));
    } finally {
      assertFalse(FS.setSafeMode(SafeModeAction.LEAVE));
    }
    assertTrue(FS.delete(at("f"), false));
  }

  /** Needs /posix, which the Rust side creates. */
  @Test
  void entriesThatHdfsCannotHaveKeepListingsWorking() throws IOException {
    assumeTrue(IS_QUARRY);
    Path top = new Path("/posix");
    assertEquals(List.of("12\uef3a00", "dir", "latin\uefe9", "to-dir", "to-file"), names(top));
    List<String> contents = new ArrayList<>();
    for (var files = FS.listFiles(top, true); files.hasNext(); ) {
      contents.add(read(files.next().getPath()));
    }
    contents.sort(null);
    assertEquals(List.of("colon", "inner", "inner", "inner", "latin"), contents);
    assertTrue(FS.getFileLinkStatus(new Path(top, "to-dir")).isSymlink());
    assertFalse(FS.exists(new Path(top, "pipe")));
    assertTrue(FS.delete(new Path(top, "to-dir"), true));
    assertEquals("inner", read(new Path(top, "dir/file")));
    assertTrue(FS.delete(top, true));
  }

  /** Calls that exceed one page or one command. They need /large, which the Rust side creates. */
  static class Large {
    private final DistributedFileSystem fs = connect(false);

    @Test
    void aLargeDirectoryIsListedAndDeleted() throws IOException {
      Path top = new Path("/large/tree");
      List<String> expected = IntStream.range(0, 10_100).mapToObj("%05d"::formatted).toList();
      assertEquals(expected, names(top));
      List<String> located = new ArrayList<>();
      for (var files = fs.listLocatedStatus(top); files.hasNext(); ) {
        located.add(files.next().getPath().getName());
      }
      assertEquals(expected, located);
      assertTrue(FS.delete(top, true));
      assertFalse(fs.exists(top));
    }

    @Test
    void manySourcesAreConcatenated() throws IOException {
      Path top = new Path("/large/parts");
      Path target = new Path(top, "target");
      fs.create(target, true, 4096, (short) 2, 1 << 20).close();
      fs.setXAttr(target, "user.kept", new byte[1]);
      fs.setPermission(target, new FsPermission("640"));
      var expected = new ByteArrayOutputStream();
      Path[] sources = new Path[600];
      for (int i = 0; i < sources.length; i++) {
        sources[i] = new Path(top, "%05d".formatted(i));
        expected.write(sources[i].getName().getBytes());
      }
      FS.concat(target, sources);
      assertEquals(expected.toString(), read(target));
      assertEquals(List.of("target"), names(top));
      assertEquals(List.of("user.kept"), fs.listXAttrs(target));
      assertEquals(new FsPermission("640"), fs.getFileStatus(target).getPermission());
      assertEquals(1 << 20, fs.getFileStatus(target).getBlockSize());
    }
  }

  private static DistributedFileSystem connect(boolean dropsResponses) {
    Configuration conf = new HdfsConfiguration();
    conf.setInt("dfs.client.test.drop.namenode.response.number", dropsResponses ? 1 : 0);
    conf.setInt("dfs.client.failover.sleep.base.millis", 1);
    try {
      return (DistributedFileSystem) FileSystem.newInstance(conf);
    } catch (IOException failure) {
      throw new IllegalStateException(failure);
    }
  }

  private Path at(String name) {
    return new Path(dir, name);
  }

  private Path[] paths(String... names) {
    return Arrays.stream(names).map(this::at).toArray(Path[]::new);
  }

  /** Each file holds its name. */
  private void write(String... names) throws IOException {
    for (String name : names) {
      try (var out = FS.create(at(name))) {
        out.writeBytes(name);
      }
    }
  }

  private static String read(Path path) throws IOException {
    try (var in = FS.open(path)) {
      return new String(in.readAllBytes());
    }
  }

  private static List<String> names(Path path) throws IOException {
    return Arrays.stream(FS.listStatus(path)).map(each -> each.getPath().getName()).toList();
  }

  private Set<String> differences(String from, String to) throws IOException {
    var entries = FS.getSnapshotDiffReport(dir, from, to).getDiffList();
    return new TreeSet<>(entries.stream().map(entry -> entry.toString().replace('\t', ' ')).toList());
  }

  private static List<AclEntry> acl(String entries) {
    return AclEntry.parseAclSpec(entries, true);
  }

  /** The client unwraps some remote exceptions and leaves others. */
  private static void assertFails(Class<? extends Exception> expected, Executable call) {
    Exception thrown = assertThrows(Exception.class, call);
    String name = thrown instanceof RemoteException remote ? remote.getClassName() : thrown.getClass().getName();
    assertEquals(expected.getName(), name, thrown.toString());
  }
}
