import java.time.Duration;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import org.apache.flink.api.common.serialization.SimpleStringEncoder;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.connector.file.sink.FileSink;
import org.apache.flink.core.fs.Path;
import org.apache.flink.runtime.jobgraph.JobGraph;
import org.apache.flink.runtime.jobgraph.SavepointRestoreSettings;
import org.apache.flink.runtime.minicluster.MiniCluster;
import org.apache.flink.runtime.minicluster.MiniClusterConfiguration;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;
import org.apache.flink.streaming.api.functions.sink.filesystem.bucketassigners.BasePathBucketAssigner;
import org.apache.flink.streaming.api.functions.sink.filesystem.rollingpolicies.DefaultRollingPolicy;

/**
 * A Flink job that writes the numbers from 1 to COUNT to one file in /lines, each as a line of 100 digits.
 *
 * <pre>
 * Lines COUNT              takes one checkpoint in the second quarter, prints its path, and hangs after the third
 * Lines COUNT CHECKPOINT   continues from that checkpoint to the end
 * </pre>
 */
public class Lines {
  private static final Duration DAY = Duration.ofDays(1);
  // The job runs in this JVM, so it shares these with the main thread.
  private static final CountDownLatch QUARTER_WRITTEN = new CountDownLatch(1);
  private static final CountDownLatch CHECKPOINTED = new CountDownLatch(1);

  public static void main(String[] args) throws Exception {
    boolean isFirstRun = args.length == 1;
    Configuration settings = new Configuration();
    settings.setString("execution.checkpointing.dir", "hdfs://quarry/checkpoints");
    // The only checkpoints are the one below and the one at the end of the input.
    settings.setString("execution.checkpointing.interval", "1 d");
    settings.setString("execution.checkpointing.min-pause", "1 d");
    // A restart would hide an error of the file system.
    settings.setString("restart-strategy.type", "none");
    // The default is too short for a busy machine.
    settings.setString("pekko.ask.timeout", "2 min");

    JobGraph job = job(settings, Long.parseLong(args[0]), isFirstRun);
    if (!isFirstRun) {
      job.setSavepointRestoreSettings(SavepointRestoreSettings.forPath(args[1]));
    }
    var layout = new MiniClusterConfiguration.Builder().setConfiguration(settings).setCommonBindAddress("127.0.0.1");
    try (MiniCluster cluster = new MiniCluster(layout.build())) {
      cluster.start();
      cluster.submitJob(job).get();
      var result = cluster.requestJobResult(job.getJobID());
      if (isFirstRun) {
        result.whenComplete((ended, error) -> QUARTER_WRITTEN.countDown());
        QUARTER_WRITTEN.await();
        System.out.println("checkpoint " + cluster.triggerCheckpoint(job.getJobID()).get());
        CHECKPOINTED.countDown();
      }
      // This throws if the job has failed.
      result.get().toJobExecutionResult(Lines.class.getClassLoader());
    }
  }

  private static JobGraph job(Configuration settings, long count, boolean isFirstRun) {
    var neverRoll = DefaultRollingPolicy.builder()
        .withRolloverInterval(DAY)
        .withInactivityInterval(DAY);
    FileSink<String> sink = FileSink.forRowFormat(new Path("hdfs://quarry/lines"), new SimpleStringEncoder<String>())
        .withBucketAssigner(new BasePathBucketAssigner<>())
        .withRollingPolicy(neverRoll.build())
        .build();
    var flow = new StreamExecutionEnvironment(settings).setParallelism(1);
    flow.fromSequence(1, count)
        .map(number -> {
          if (isFirstRun) {
            pace(number, count);
          }
          return String.format("%0100d", number);
        })
        .sinkTo(sink);
    return flow.getStreamGraph().getJobGraph();
  }

  private static void pace(long number, long count) throws InterruptedException {
    if (number > count * 3 / 4) {
      Thread.sleep(DAY.toMillis());
    } else if (number > count / 2) {
      CHECKPOINTED.await();
    } else if (number > count / 4) {
      QUARTER_WRITTEN.countDown();
      // The task takes a checkpoint only between records, so it must slow down rather than stop.
      CHECKPOINTED.await(100, TimeUnit.MILLISECONDS);
    }
  }
}
