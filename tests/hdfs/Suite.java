import org.junit.platform.engine.TestExecutionResult;
import org.junit.platform.engine.discovery.DiscoverySelectors;
import org.junit.platform.engine.support.descriptor.MethodSource;
import org.junit.platform.launcher.TestExecutionListener;
import org.junit.platform.launcher.TestIdentifier;
import org.junit.platform.launcher.core.LauncherDiscoveryRequestBuilder;
import org.junit.platform.launcher.core.LauncherFactory;

/**
 * Runs JUnit tests: Suite CLASS[#METHOD]... A class stands for its nested classes, if it has any.
 *
 * <p>Prints "passed", "skipped" or "failed" and the name of each test, and the causes on standard error.
 */
public final class Suite implements TestExecutionListener {
  public static void main(String[] args) throws Exception {
    var request = LauncherDiscoveryRequestBuilder.request()
        .configurationParameter("junit.jupiter.execution.parallel.enabled", "true")
        .configurationParameter("junit.jupiter.execution.parallel.mode.classes.default", "concurrent")
        .configurationParameter("junit.jupiter.execution.parallel.config.strategy", "fixed")
        .configurationParameter("junit.jupiter.execution.parallel.config.fixed.parallelism", "4");
    for (String name : args) {
      if (name.contains("#")) {
        request.selectors(DiscoverySelectors.selectMethod(name));
        continue;
      }
      request.selectors(DiscoverySelectors.selectClass(name));
      for (Class<?> nested : Class.forName(name).getClasses()) {
        request.selectors(DiscoverySelectors.selectClass(nested));
      }
    }
    LauncherFactory.create().execute(request.build(), new Suite());
    // Some of Hadoop's tests leave threads behind, and streams that its shutdown hook would wait for.
    Runtime.getRuntime().halt(0);
  }

  @Override
  public void executionSkipped(TestIdentifier test, String reason) {
    System.out.println("skipped " + name(test));
  }

  @Override
  public synchronized void executionFinished(TestIdentifier test, TestExecutionResult result) {
    switch (result.getStatus()) {
      case SUCCESSFUL -> {
        if (test.isTest()) {
          System.out.println("passed " + name(test));
        }
      }
      case ABORTED -> System.out.println("skipped " + name(test));
      case FAILED -> {
        System.out.println("failed " + name(test));
        System.err.println("== " + name(test) + " " + test.getDisplayName());
        result.getThrowable().ifPresent(Suite::printCauses);
      }
    }
  }

  private static String name(TestIdentifier test) {
    if (test.getSource().orElse(null) instanceof MethodSource method) {
      return method.getJavaClass().getSimpleName() + "." + method.getMethodName();
    }
    return test.getDisplayName();
  }

  /** Prints stack traces without the frames of JUnit and the JDK. */
  private static void printCauses(Throwable failure) {
    for (Throwable cause = failure; cause != null; cause = cause.getCause()) {
      System.err.println(cause);
      for (StackTraceElement frame : cause.getStackTrace()) {
        if (!frame.getClassName().matches("(org\\.junit|java|jdk|Suite|org\\.apache\\.hadoop\\.(ipc|io\\.retry)).*")) {
          System.err.println("    at " + frame);
        }
      }
    }
  }
}
