import io.grpc.CallOptions;
import io.grpc.EquivalentAddressGroup;
import io.grpc.ManagedChannel;
import io.grpc.MethodDescriptor;
import io.grpc.NameResolver;
import io.grpc.NameResolverProvider;
import io.grpc.NameResolverRegistry;
import io.grpc.StatusRuntimeException;
import io.grpc.netty.NettyChannelBuilder;
import io.grpc.stub.ClientCalls;
import java.io.ByteArrayInputStream;
import java.io.InputStream;
import java.net.InetSocketAddress;
import java.net.URI;
import java.util.Arrays;
import java.util.Scanner;
import java.util.concurrent.TimeUnit;

/**
 * grpc-java with its default policy, `pick_first`, and a fixed list of addresses, as jetcd uses it.
 * The arguments are the members' hosts. It speaks the protocol of `Piped` in clients.py.
 */
public final class PickFirst {
  /** A PutRequest for the key "java", in protobuf's encoding. */
  private static final byte[] REQUEST = {0x0a, 4, 'j', 'a', 'v', 'a'};

  private static final class Unparsed implements MethodDescriptor.Marshaller<InputStream> {
    @Override public InputStream stream(InputStream message) { return message; }
    @Override public InputStream parse(InputStream message) { return message; }
  }

  private static final class Members extends NameResolverProvider {
    private final String[] hosts;

    Members(String[] hosts) { this.hosts = hosts; }

    @Override protected boolean isAvailable() { return true; }
    @Override protected int priority() { return 5; }
    @Override public String getDefaultScheme() { return "members"; }

    @Override public NameResolver newNameResolver(URI target, NameResolver.Args args) {
      var groups = Arrays.stream(hosts).map(host -> new EquivalentAddressGroup(new InetSocketAddress(host, 2379))).toList();
      return new NameResolver() {
        @Override public String getServiceAuthority() { return "members"; }
        @Override public void start(Listener2 listener) {
          listener.onResult(ResolutionResult.newBuilder().setAddresses(groups).build());
        }
        @Override public void shutdown() {}
      };
    }
  }

  private static void put(ManagedChannel channel) {
    var method = MethodDescriptor.newBuilder(new Unparsed(), new Unparsed())
        .setType(MethodDescriptor.MethodType.UNARY).setFullMethodName("etcdserverpb.KV/Put").build();
    try {
      var options = CallOptions.DEFAULT.withDeadlineAfter(8, TimeUnit.SECONDS);
      ClientCalls.blockingUnaryCall(channel, method, options, new ByteArrayInputStream(REQUEST));
      System.out.println("ok");
    } catch (StatusRuntimeException error) {
      System.out.println("failed " + error.getMessage().replace('\n', ' '));
    }
  }

  public static void main(String[] hosts) {
    NameResolverRegistry.getDefaultRegistry().register(new Members(hosts));
    var channel = NettyChannelBuilder.forTarget("members:///").defaultLoadBalancingPolicy("pick_first").usePlaintext().build();
    for (var lines = new Scanner(System.in); lines.hasNextLine(); lines.nextLine()) {
      new Thread(() -> put(channel)).start();
    }
  }
}
