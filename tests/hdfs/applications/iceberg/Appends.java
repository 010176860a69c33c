import java.io.IOException;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ThreadLocalRandom;
import org.apache.hadoop.conf.Configuration;
import org.apache.iceberg.DataFile;
import org.apache.iceberg.DataFiles;
import org.apache.iceberg.PartitionSpec;
import org.apache.iceberg.Schema;
import org.apache.iceberg.Table;
import org.apache.iceberg.TableProperties;
import org.apache.iceberg.exceptions.CommitFailedException;
import org.apache.iceberg.hadoop.HadoopTables;
import org.apache.iceberg.types.Types;

/**
 * Works on an Iceberg table that has no catalog service, so that only an atomic rename orders its commits.
 *
 * <pre>
 * Appends create
 * Appends commit NAME   adds one entry per commit, until standard input closes
 * Appends list          prints the entries of the current snapshot
 * </pre>
 */
public class Appends {
  private static final String LOCATION = "hdfs://quarry/table";
  private static final int MAX_PAUSE_MILLIS = 300;

  public static void main(String[] args) throws Exception {
    HadoopTables tables = new HadoopTables(new Configuration());
    switch (args[0]) {
      case "create" -> create(tables);
      case "commit" -> commit(tables.load(LOCATION), args[1]);
      case "list" -> list(tables.load(LOCATION));
      default -> throw new IllegalArgumentException(args[0]);
    }
  }

  private static void create(HadoopTables tables) {
    Schema schema = new Schema(Types.NestedField.optional(1, "text", Types.StringType.get()));
    // Iceberg's own retry would hide a rename that took effect but was reported as failed.
    var properties = Map.of(TableProperties.COMMIT_NUM_RETRIES, "0");
    tables.create(schema, PartitionSpec.unpartitioned(), properties, LOCATION);
  }

  private static void commit(Table table, String committer) throws InterruptedException {
    var stop = CompletableFuture.runAsync(Appends::waitForEndOfInput);
    int committed = 0;
    while (!stop.isDone()) {
      // A commit does not open its data files, so they need not exist.
      DataFile entry = DataFiles.builder(table.spec())
          .withPath(committer + "-" + committed + ".avro")
          .withRecordCount(10)
          .withFileSizeInBytes(1000)
          .build();
      try {
        table.newFastAppend().appendFile(entry).commit();
        System.out.println("committed " + entry.location());
        committed++;
      } catch (CommitFailedException conflict) {
        System.out.println("conflict " + entry.location());
      }
      // Without a pause, the last winner tends to win again.
      Thread.sleep(ThreadLocalRandom.current().nextInt(MAX_PAUSE_MILLIS));
    }
  }

  private static void waitForEndOfInput() {
    try {
      System.in.readAllBytes();
    } catch (IOException closed) {
      // This ends the input too.
    }
  }

  private static void list(Table table) throws IOException {
    try (var tasks = table.newScan().planFiles()) {
      tasks.forEach(task -> System.out.println(task.file().location()));
    }
  }
}
