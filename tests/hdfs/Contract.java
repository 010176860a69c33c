import java.io.IOException;
import org.apache.hadoop.conf.Configuration;
import org.apache.hadoop.fs.FileSystem;
import org.apache.hadoop.fs.FileSystemContractBaseTest;
import org.apache.hadoop.fs.Path;
import org.apache.hadoop.fs.contract.*;
import org.apache.hadoop.hdfs.HdfsConfiguration;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.parallel.Isolated;

/**
 * Hadoop's file system contract tests, with HDFS's own options, against CONTRACT_FS or fs.defaultFS.
 * Run them with Suite.
 *
 * <p>They delete everything in the file system.
 */
public final class Contract {
  private static final Configuration OPTIONS = new HdfsConfiguration();

  static {
    OPTIONS.addResource("contract/hdfs.xml");
    OPTIONS.set("fs.defaultFS", System.getenv().getOrDefault("CONTRACT_FS", OPTIONS.get("fs.defaultFS")));
    OPTIONS.set("fs.contract.test.fs." + FileSystem.getDefaultUri(OPTIONS).getScheme(), OPTIONS.get("fs.defaultFS"));
  }

  /** Gives each class of tests its own directory, so that the classes can run at the same time. */
  private static AbstractFSContract contract(Object test) {
    return new AbstractBondedFSContract(new Configuration(OPTIONS)) {
      @Override
      public String getScheme() {
        return FileSystem.getDefaultUri(OPTIONS).getScheme();
      }

      @Override
      public Path getTestPath() {
        return new Path(OPTIONS.get("fs.defaultFS") + "/test-" + test.getClass().getSimpleName());
      }
    };
  }

  @Isolated
  public static class Base extends FileSystemContractBaseTest {
    @BeforeEach
    public void connect() throws IOException {
      // The HDFS client reads the umask only when it is created.
      Configuration conf = new Configuration(OPTIONS);
      conf.set("fs.permissions.umask-mode", TEST_UMASK);
      fs = FileSystem.newInstance(conf);
    }

    @Override
    protected String getDefaultWorkingDirectory() {
      return fs.getHomeDirectory().toUri().getPath();
    }
  }

  public static class Append extends AbstractContractAppendTest {
    @Override protected AbstractFSContract createContract(Configuration conf) { return contract(this); }
  }

  public static class BulkDelete extends AbstractContractBulkDeleteTest {
    @Override protected AbstractFSContract createContract(Configuration conf) { return contract(this); }
  }

  public static class Concat extends AbstractContractConcatTest {
    @Override protected AbstractFSContract createContract(Configuration conf) { return contract(this); }
  }

  public static class ContentSummary extends AbstractContractContentSummaryTest {
    @Override protected AbstractFSContract createContract(Configuration conf) { return contract(this); }
  }

  public static class Create extends AbstractContractCreateTest {
    @Override protected AbstractFSContract createContract(Configuration conf) { return contract(this); }
  }

  public static class Delete extends AbstractContractDeleteTest {
    @Override protected AbstractFSContract createContract(Configuration conf) { return contract(this); }
  }

  public static class GetFileStatus extends AbstractContractGetFileStatusTest {
    @Override protected AbstractFSContract createContract(Configuration conf) { return contract(this); }
  }

  public static class LeaseRecovery extends AbstractContractLeaseRecoveryTest {
    @Override protected AbstractFSContract createContract(Configuration conf) { return contract(this); }
  }

  public static class Mkdir extends AbstractContractMkdirTest {
    @Override protected AbstractFSContract createContract(Configuration conf) { return contract(this); }
  }

  public static class MultipartUploader extends AbstractContractMultipartUploaderTest {
    @Override protected AbstractFSContract createContract(Configuration conf) { return contract(this); }
    @Override protected int partSizeInBytes() { return 1024; }
    @Override protected boolean finalizeConsumesUploadIdImmediately() { return true; }
    @Override protected boolean supportsConcurrentUploadsToSamePath() { return true; }
  }

  public static class Open extends AbstractContractOpenTest {
    @Override protected AbstractFSContract createContract(Configuration conf) { return contract(this); }
  }

  public static class PathHandle extends AbstractContractPathHandleTest {
    @Override protected AbstractFSContract createContract(Configuration conf) { return contract(this); }
  }

  public static class Rename extends AbstractContractRenameTest {
    @Override protected AbstractFSContract createContract(Configuration conf) { return contract(this); }
  }

  @Isolated
  public static class RootDirectory extends AbstractContractRootDirectoryTest {
    @Override protected AbstractFSContract createContract(Configuration conf) { return contract(this); }
  }

  @Isolated
  public static class SafeMode extends AbstractContractSafeModeTest {
    @Override protected AbstractFSContract createContract(Configuration conf) { return contract(this); }
  }

  public static class Seek extends AbstractContractSeekTest {
    @Override protected AbstractFSContract createContract(Configuration conf) { return contract(this); }
  }

  public static class SetTimes extends AbstractContractSetTimesTest {
    @Override protected AbstractFSContract createContract(Configuration conf) { return contract(this); }
  }

  public static class Unbuffer extends AbstractContractUnbufferTest {
    @Override protected AbstractFSContract createContract(Configuration conf) { return contract(this); }
  }

  public static class VectoredRead extends AbstractContractVectoredReadTest {
    public VectoredRead(String bufferType) { super(bufferType); }
    @Override protected AbstractFSContract createContract(Configuration conf) { return contract(this); }
  }
}
