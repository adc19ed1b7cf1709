import com.google.protobuf.*;
import com.google.rpc.*;
import io.grpc.StatusException;
import io.grpc.protobuf.StatusProto;

/** Reads the details of an error, which have its reason and say whether to retry. */
class Errors {
  /** Returns a reason such as "UNIQUE_VIOLATION", or an empty string. */
  static String reason(StatusException error) {
    ErrorInfo info = detail(error, ErrorInfo.class);
    return info == null ? "" : info.getReason();
  }

  /** Waits before a retry. Throws the error if a retry cannot help. */
  static void pauseOrThrow(StatusException error)
      throws StatusException, InterruptedException {
    RetryInfo retry = detail(error, RetryInfo.class);
    if (retry != null) {
      Duration delay = retry.getRetryDelay();
      Thread.sleep(delay.getSeconds() * 1000 + delay.getNanos() / 1_000_000);
      return;
    }
    switch (error.getStatus().getCode()) {
      case UNAVAILABLE, CANCELLED, ABORTED -> Thread.sleep(100);
      default -> throw error;
    }
  }

  private static <T extends Message> T detail(StatusException error, Class<T> type) {
    var status =
        StatusProto.fromStatusAndTrailers(error.getStatus(), error.getTrailers());
    try {
      for (Any detail : status.getDetailsList()) {
        if (detail.is(type)) return detail.unpack(type);
      }
      return null;
    } catch (InvalidProtocolBufferException cause) {
      throw new IllegalStateException(cause);
    }
  }
}
