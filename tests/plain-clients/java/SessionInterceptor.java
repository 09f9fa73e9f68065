// Makes gRPC's own retries safe. docs/clients/plain-grpc.md quotes this file.

import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ClientCall;
import io.grpc.ClientInterceptor;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.stub.MetadataUtils;
import java.util.UUID;
import java.util.concurrent.atomic.AtomicLong;

/**
 * Gives each unary call a session. gRPC retries below the interceptor, so all
 * attempts of a call have the same metadata.
 */
final class SessionInterceptor implements ClientInterceptor {
  private final String clientId = UUID.randomUUID().toString();
  private final AtomicLong lastRequestId = new AtomicLong();

  @Override
  public <Request, Reply> ClientCall<Request, Reply> interceptCall(
      MethodDescriptor<Request, Reply> method, CallOptions options, Channel next) {
    Metadata headers = new Metadata();
    if (method.getType() == MethodDescriptor.MethodType.UNARY) {
      headers.put(key("telegraft-client-id"), clientId);
      headers.put(key("telegraft-request-id"), Long.toString(lastRequestId.incrementAndGet()));
      headers.put(key("telegraft-first-attempt-ms"), Long.toString(System.currentTimeMillis()));
    }
    return MetadataUtils.newAttachHeadersInterceptor(headers).interceptCall(method, options, next);
  }

  private static Metadata.Key<String> key(String name) {
    return Metadata.Key.of(name, Metadata.ASCII_STRING_MARSHALLER);
  }
}
