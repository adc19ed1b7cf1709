import com.google.protobuf.ByteString;
import io.grpc.*;
import io.grpc.protobuf.StatusProto;
import java.util.*;
import java.util.concurrent.*;
import java.util.function.Consumer;
import kvorumpb.v1.*;

/** Reports the changes of a prefix after a revision, also if its stream breaks. */
class Watcher {
  private final Channel channel;
  private final BeginWatch.Builder begin = BeginWatch.newBuilder();

  Watcher(Channel channel, ByteString prefix, long revision) {
    this.channel = channel;
    begin.setPrefix(prefix).setAfterRevision(revision);
  }

  void run(Consumer<Change> handle) throws StatusException, InterruptedException {
    int lags = 0;
    while (true) {
      try {
        follow(handle);
      } catch (TimeoutException _) {
        // The next stream goes to another node.
      } catch (StatusException error) {
        if (Errors.reason(error).equals("FUTURE_REVISION") && ++lags <= 30) continue;
        Errors.pauseOrThrow(error);
      }
      lags = 0;
    }
  }

  private void follow(Consumer<Change> handle)
      throws StatusException, InterruptedException, TimeoutException {
    var stream = WatchGrpc.newBlockingV2Stub(channel).watch();
    try {
      var request = WatchRequest.newBuilder().setBegin(begin).build();
      stream.write(request, 15, TimeUnit.SECONDS);
      List<Change.Builder> changes = new ArrayList<>();
      while (true) {
        WatchResponse response = stream.read(15, TimeUnit.SECONDS);
        if (response == null) throw Status.UNAVAILABLE.asException();
        for (WatchUpdate update : response.getUpdatesList()) {
          if (update.hasEnded()) throw StatusProto.toStatusException(update.getEnded());
          if (update.hasProgress()) {
            begin.setAfterRevision(update.getProgress().getRevision());
          } else if (update.hasChanges()) {
            update.getChanges().getChangesList().forEach(part -> add(changes, part));
            if (update.getChanges().getPartial()) continue;
            changes.forEach(change -> handle.accept(change.build()));
            changes.clear();
            begin.setAfterRevision(update.getChanges().getRevision());
          }
        }
      }
    } finally {
      stream.cancel("the watch leaves this stream", null);
    }
  }

  private static void add(List<Change.Builder> changes, Change part) {
    if (part.getContinued()) { // the next part of a large value
      var record = changes.getLast().getRecordBuilder();
      record.setValue(record.getValue().concat(part.getRecord().getValue()));
    } else {
      changes.add(part.toBuilder());
    }
  }
}
