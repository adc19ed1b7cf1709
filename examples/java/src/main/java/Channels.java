import com.google.gson.Gson;
import com.google.gson.reflect.TypeToken;
import io.grpc.*;
import io.grpc.stub.MetadataUtils;
import java.io.File;
import java.io.IOException;
import java.util.Map;
import java.util.concurrent.*;

/** Opens a channel that avoids failed nodes. Share one within the process. */
class Channels {
  static {
    NameResolverRegistry.getDefaultRegistry().register(new AddressList());
  }

  /** Uses TLS and a token if the variable KVORUM_TLS_CA is set. */
  static Channel open(String target) throws IOException {
    String ca = System.getenv().getOrDefault("KVORUM_TLS_CA", "");
    if (ca.isEmpty()) return open(target, InsecureChannelCredentials.create());
    var tls = TlsChannelCredentials.newBuilder().trustManager(new File(ca)).build();
    var name = Metadata.Key.of("authorization", Metadata.ASCII_STRING_MARSHALLER);
    String token = System.getenv().getOrDefault("KVORUM_TOKEN", "");
    Metadata headers = new Metadata();
    if (!token.isEmpty()) headers.put(name, "Bearer " + token);
    return ClientInterceptors.intercept(
        open(target, tls), MetadataUtils.newAttachHeadersInterceptor(headers));
  }

  static ManagedChannel open(String target, ChannelCredentials credentials)
      throws IOException {
    Map<String, Object> config;
    try (var file = Channels.class.getResourceAsStream("/service_config.json")) {
      String text = new String(file.readAllBytes());
      config = new Gson().fromJson(text, new TypeToken<Map<String, Object>>() {});
    }
    ManagedChannel channel = Grpc.newChannelBuilder(target, credentials)
        .defaultServiceConfig(config)
        .keepAliveTime(10, TimeUnit.SECONDS)
        .keepAliveTimeout(3, TimeUnit.SECONDS)
        .keepAliveWithoutCalls(true)
        .perRpcBufferLimit(40 << 20)
        .retryBufferSize(256 << 20) // for all concurrent calls together
        .maxInboundMessageSize(40 << 20)
        .build();
    limitBackoff(channel);
    return channel;
  }

  /** Java has no option that limits the reconnect backoff. */
  private static void limitBackoff(ManagedChannel channel) {
    if (!channel.isShutdown()) {
      channel.resetConnectBackoff();
      CompletableFuture.delayedExecutor(1, TimeUnit.SECONDS)
          .execute(() -> limitBackoff(channel));
    }
  }
}
