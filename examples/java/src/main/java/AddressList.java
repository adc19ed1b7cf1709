import io.grpc.*;
import java.net.*;
import java.util.*;

/** Resolves a target with a list of addresses, such as kvorum:///h1:7100,h2:7100. */
class AddressList extends NameResolverProvider {
  public String getDefaultScheme() { return "kvorum"; }
  protected boolean isAvailable() { return true; }
  protected int priority() { return 0; }

  public NameResolver newNameResolver(URI target, NameResolver.Args args) {
    return new NameResolver() {
      private Listener2 listener;

      public String getServiceAuthority() { return "kvorum"; } // the name for TLS
      public void shutdown() {}

      public void start(Listener2 listener) {
        this.listener = listener;
        refresh();
      }

      public void refresh() {
        List<EquivalentAddressGroup> nodes = new ArrayList<>();
        for (String node : target.getPath().substring(1).split(",")) {
          int colon = node.lastIndexOf(':');
          int port = Integer.parseInt(node.substring(colon + 1));
          var address = new InetSocketAddress(node.substring(0, colon), port);
          nodes.add(new EquivalentAddressGroup(address));
        }
        listener.onResult(ResolutionResult.newBuilder()
            .setAddressesOrError(StatusOr.fromValue(nodes)).build());
      }
    };
  }
}
