// Writes new keys until its input ends, and prints each acknowledged one. Usage: Load SERVICE_CONFIG ADDRESS...

import com.google.gson.Gson;
import com.google.gson.reflect.TypeToken;
import io.grpc.ManagedChannel;
import io.grpc.ManagedChannelBuilder;
import io.grpc.NameResolverRegistry;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicLong;
import kv.v1.KvGrpc;
import kv.v1.KvOuterClass.PutRequest;

final class Load {
  private static final int WRITER_COUNT = 16;

  static ManagedChannel connect(List<String> addresses, String serviceConfig) {
    NameResolverRegistry.getDefaultRegistry().register(new HostList());
    Map<String, Object> config = new Gson().fromJson(serviceConfig, new TypeToken<Map<String, Object>>() {}.getType());
    return ManagedChannelBuilder.forTarget("hosts:///" + String.join(",", addresses))
        .usePlaintext()
        .defaultServiceConfig(config)
        .enableRetry()
        .intercept(new SessionInterceptor())
        .build();
  }

  public static void main(String[] arguments) throws Exception {
    Thread.setDefaultUncaughtExceptionHandler((thread, error) -> {
      error.printStackTrace();
      System.exit(1);
    });
    List<String> addresses = List.of(arguments).subList(1, arguments.length);
    ManagedChannel channel = connect(addresses, Files.readString(Path.of(arguments[0])));
    KvGrpc.KvBlockingStub stub = KvGrpc.newBlockingStub(channel);

    AtomicBoolean isOver = new AtomicBoolean();
    AtomicLong lastKey = new AtomicLong();
    List<Thread> writers = new ArrayList<>();
    for (int writer = 0; writer < WRITER_COUNT; writer++) {
      writers.add(new Thread(() -> {
        while (!isOver.get()) {
          String key = "java/" + lastKey.incrementAndGet();
          stub.put(PutRequest.newBuilder().setKey(key).build());
          System.out.println(key);
        }
      }));
    }
    writers.forEach(Thread::start);
    System.in.readAllBytes();
    isOver.set(true);
    for (Thread writer : writers) {
      writer.join();
    }
    channel.shutdownNow();
  }
}
