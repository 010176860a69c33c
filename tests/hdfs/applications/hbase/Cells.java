import java.io.IOException;
import java.util.concurrent.ThreadLocalRandom;
import org.apache.hadoop.hbase.TableName;
import org.apache.hadoop.hbase.client.Admin;
import org.apache.hadoop.hbase.client.ColumnFamilyDescriptorBuilder;
import org.apache.hadoop.hbase.client.Connection;
import org.apache.hadoop.hbase.client.ConnectionFactory;
import org.apache.hadoop.hbase.client.Put;
import org.apache.hadoop.hbase.client.Result;
import org.apache.hadoop.hbase.client.Table;
import org.apache.hadoop.hbase.client.TableDescriptorBuilder;
import org.apache.hadoop.hbase.util.Bytes;
import org.apache.hadoop.hbase.util.MD5Hash;

/**
 * A client of the HBase table `cells`. It runs its arguments as steps, and prints a row as "KEY DIGEST".
 *
 * <pre>
 * create
 * write     adds random rows until it is killed, and prints each after HBase has acknowledged it
 * add       the same for 100 other rows
 * flush
 * compact   requests a major compaction
 * scan      prints all rows
 * </pre>
 */
public class Cells {
  private static final TableName NAME = TableName.valueOf("cells");
  private static final byte[] FAMILY = Bytes.toBytes("data");
  private static final byte[] COLUMN = Bytes.toBytes("value");
  private static final int MAX_VALUE_BYTES = 4000;

  public static void main(String[] steps) throws IOException {
    try (Connection connection = ConnectionFactory.createConnection();
        Admin admin = connection.getAdmin();
        Table table = connection.getTable(NAME)) {
      for (String step : steps) {
        switch (step) {
          case "create" -> admin.createTable(
              TableDescriptorBuilder.newBuilder(NAME).setColumnFamily(ColumnFamilyDescriptorBuilder.of(FAMILY)).build());
          case "write" -> put(table, "early-", Integer.MAX_VALUE);
          case "add" -> put(table, "late-", 100);
          case "flush" -> admin.flush(NAME);
          case "compact" -> admin.majorCompact(NAME);
          case "scan" -> scan(table);
          default -> throw new IllegalArgumentException(step);
        }
      }
    }
  }

  private static void put(Table table, String prefix, int rows) throws IOException {
    var random = ThreadLocalRandom.current();
    for (int row = 0; row < rows; row++) {
      byte[] key = Bytes.toBytes(prefix + row);
      byte[] value = new byte[random.nextInt(1, MAX_VALUE_BYTES)];
      random.nextBytes(value);
      table.put(new Put(key).addColumn(FAMILY, COLUMN, value));
      print("acknowledged ", key, value);
    }
  }

  private static void scan(Table table) throws IOException {
    try (var rows = table.getScanner(FAMILY)) {
      for (Result row : rows) {
        print("found ", row.getRow(), row.getValue(FAMILY, COLUMN));
      }
    }
  }

  private static void print(String label, byte[] key, byte[] value) {
    System.out.println(label + Bytes.toString(key) + " " + MD5Hash.getMD5AsHex(value));
  }
}
