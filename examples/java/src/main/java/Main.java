import com.google.protobuf.ByteString;
import io.grpc.*;
import kvorumpb.v1.*;

/** Counts a visit, reads the count, and prints its later changes. */
public class Main {
  public static void main(String[] args) throws Exception {
    Channel channel = Channels.open(args[0]);
    Store store = new Store(channel);
    ByteString key = ByteString.copyFromUtf8("visits");

    var add = AddOperation.newBuilder().setKey(key).setAmount(1);
    var visit = Transaction.newBuilder()
        .addOperations(Operation.newBuilder().setAdd(add));
    TransactionResult result = store.write(visit.build());

    var get = GetRequest.newBuilder().setKey(key).build();
    GetResponse reply = store.call(kv -> kv.get(get));
    System.out.println("visits: " + reply.getRecord().getValue().toStringUtf8());

    new Watcher(channel, key, result.getRevision()).run(change -> {
      String value = change.getRecord().getValue().toStringUtf8();
      System.out.println(change.getKind() + " " + value);
    });
  }
}
