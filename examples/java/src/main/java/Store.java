import io.grpc.*;
import java.security.SecureRandom;
import java.util.TreeSet;
import java.util.concurrent.TimeUnit;
import kvorumpb.v1.*;

/** Retries calls, and numbers writes so that each is applied once. It is thread-safe. */
class Store {
  interface Rpc<T> {
    T send(KVGrpc.KVBlockingV2Stub kv) throws StatusException;
  }

  private final Channel channel;
  private volatile Numbers numbers;

  Store(Channel channel) throws StatusException, InterruptedException {
    this.channel = channel;
    numbers = register();
  }

  /** Repeats a call until it is answered, for at most 30 seconds. */
  <T> T call(Rpc<T> rpc) throws StatusException, InterruptedException {
    var kv = KVGrpc.newBlockingV2Stub(channel).withDeadlineAfter(30, TimeUnit.SECONDS);
    while (true) {
      try {
        return rpc.send(kv);
      } catch (StatusException error) {
        Errors.pauseOrThrow(error);
      }
    }
  }

  TransactionResult write(Transaction txn)
      throws StatusException, InterruptedException {
    Numbers used = numbers;
    Origin origin = used.begin();
    var request = TxnRequest.newBuilder().setTransaction(txn).setOrigin(origin).build();
    try {
      return call(kv -> kv.txn(request)).getResult();
    } catch (StatusException error) {
      if (Errors.reason(error).equals("CLIENT_FORGOTTEN")) numbers = register();
      throw error; // An earlier attempt may have been applied.
    } finally {
      used.end(origin);
    }
  }

  private Numbers register() throws StatusException, InterruptedException {
    return call(kv -> {
      long id = new SecureRandom().nextLong();
      kv.registerClient(RegisterClientRequest.newBuilder().setClientId(id).build());
      return new Numbers(id);
    });
  }

  private static class Numbers {
    private final long id;
    private final TreeSet<Long> waiting = new TreeSet<>();
    private long last;

    Numbers(long id) { this.id = id; }

    synchronized Origin begin() {
      waiting.add(++last);
      return Origin.newBuilder().setClientId(id).setSequence(last)
          .setAcknowledged(waiting.first() - 1).build();
    }

    synchronized void end(Origin origin) { waiting.remove(origin.getSequence()); }
  }
}
