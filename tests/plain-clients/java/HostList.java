// Resolves a target such as "hosts:///10.0.0.1:7400,10.0.0.2:7400". gRPC for Java has no such resolver of its own.

import io.grpc.EquivalentAddressGroup;
import io.grpc.NameResolver;
import io.grpc.NameResolverProvider;
import java.net.InetSocketAddress;
import java.net.URI;
import java.util.ArrayList;
import java.util.List;

final class HostList extends NameResolverProvider {
  @Override
  public NameResolver newNameResolver(URI target, NameResolver.Args args) {
    if (!getDefaultScheme().equals(target.getScheme())) {
      return null;
    }
    List<EquivalentAddressGroup> hosts = new ArrayList<>();
    for (String address : target.getPath().substring(1).split(",")) {
      URI parsed = URI.create("//" + address);
      hosts.add(new EquivalentAddressGroup(new InetSocketAddress(parsed.getHost(), parsed.getPort())));
    }
    return new NameResolver() {
      @Override
      public String getServiceAuthority() {
        return "telegraft";
      }

      @Override
      public void start(Listener2 listener) {
        listener.onResult(ResolutionResult.newBuilder().setAddresses(hosts).build());
      }

      @Override
      public void shutdown() {}
    };
  }

  @Override
  public String getDefaultScheme() {
    return "hosts";
  }

  @Override
  protected boolean isAvailable() {
    return true;
  }

  // Below the 5 of DNS, which stays the default for targets without a scheme.
  @Override
  protected int priority() {
    return 1;
  }
}
