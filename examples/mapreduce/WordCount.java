import java.io.BufferedReader;
import java.io.File;
import java.io.IOException;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.util.Comparator;
import java.util.Locale;
import org.apache.hadoop.conf.Configured;
import org.apache.hadoop.fs.FileSystem;
import org.apache.hadoop.fs.Path;
import org.apache.hadoop.io.LongWritable;
import org.apache.hadoop.io.Text;
import org.apache.hadoop.mapreduce.Job;
import org.apache.hadoop.mapreduce.Mapper;
import org.apache.hadoop.mapreduce.lib.input.FileInputFormat;
import org.apache.hadoop.mapreduce.lib.output.FileOutputFormat;
import org.apache.hadoop.mapreduce.lib.reduce.LongSumReducer;
import org.apache.hadoop.util.Tool;
import org.apache.hadoop.util.ToolRunner;

/**
 * Copies local files to DIRECTORY/input, counts their words into DIRECTORY/counts, and prints the ten most frequent:
 * WordCount DIRECTORY FILE...
 */
public final class WordCount extends Configured implements Tool {
  /** Emits each word of a line with the count 1. */
  public static final class Words extends Mapper<LongWritable, Text, Text, LongWritable> {
    @Override
    protected void map(LongWritable offset, Text line, Context context) throws IOException, InterruptedException {
      for (String word : line.toString().toLowerCase(Locale.ROOT).split("\\P{L}+")) {
        if (!word.isEmpty()) {
          context.write(new Text(word), new LongWritable(1));
        }
      }
    }
  }

  @Override
  public int run(String[] args) throws Exception {
    FileSystem fs = FileSystem.get(getConf());
    Path input = new Path(args[0], "input");
    Path counts = new Path(args[0], "counts");
    for (int i = 1; i < args.length; i++) {
      fs.copyFromLocalFile(new Path(new File(args[i]).toURI()), new Path(input, i + ".txt"));
    }

    Job job = Job.getInstance(getConf(), "word count");
    job.setJarByClass(WordCount.class);
    job.setMapperClass(Words.class);
    job.setCombinerClass(LongSumReducer.class);
    job.setReducerClass(LongSumReducer.class);
    job.setNumReduceTasks(1);
    job.setOutputKeyClass(Text.class);
    job.setOutputValueClass(LongWritable.class);
    FileInputFormat.addInputPath(job, input);
    FileOutputFormat.setOutputPath(job, counts);
    if (!job.waitForCompletion(true)) {
      return 1;
    }

    Path result = new Path(counts, "part-r-00000");
    try (BufferedReader reader = new BufferedReader(new InputStreamReader(fs.open(result), StandardCharsets.UTF_8))) {
      Comparator<String> mostFirst = Comparator.comparingLong(line -> -Long.parseLong(line.split("\t")[1]));
      reader.lines().sorted(mostFirst).limit(10).forEach(System.out::println);
    }
    System.err.println("all counts are in " + fs.makeQualified(counts));
    return 0;
  }

  public static void main(String[] args) throws Exception {
    System.exit(ToolRunner.run(new WordCount(), args));
  }
}
