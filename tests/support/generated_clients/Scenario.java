import java.io.File;
import java.net.http.HttpRequest.BodyPublishers;
import java.nio.file.Files;
import java.util.List;
import java.util.Map;
import org.openapitools.client.*;
import org.openapitools.client.api.*;
import org.openapitools.client.model.*;

/** Uses a generated client. */
public class Scenario {
  static ApiClient connect() {
    var client = new ApiClient();
    client.updateBaseUri(System.getenv("API"));
    return client.setRequestInterceptor(
        request -> request.header("Authorization", "Bearer " + System.getenv("TOKEN")));
  }

  /** The generated method would send the file's name instead of its content. */
  static void restore(String store, File backup) throws Exception {
    var client = connect();
    var content = BodyPublishers.ofFile(backup.toPath());
    client.setRequestInterceptor(client.getRequestInterceptor().andThen(r -> r.PUT(content)));
    new StoresApi(client).restoreBackup(store, backup, null, null, null, null, null, null);
  }

  public static void main(String[] arguments) throws Exception {
    ApiClient client = connect();
    String store = arguments[0], restored = store + "-restored", stream = "a/b #1?";
    var stores = new StoresApi(client);
    var appending = new AppendingApi(client);
    var reading = new ReadingApi(client);
    System.out.println(stores.createStore(store, null, null, new NewStore()).getIncarnation());

    var event = new EventToAppend().type("Placed").data(Map.of("total", 30));
    var body = new StreamAppend().addEventsItem(event);
    var noStream = new AppendPartExpected("no_stream");
    for (var expected : List.of(noStream, new AppendPartExpected(0L), noStream)) {
      try {
        appending.appendToStream(store, stream, body.expected(expected), null, null, null, null);
      } catch (ApiException refusal) {
        System.out.println("refused " + refusal.getCode());
      }
    }

    File backup = stores.downloadBackup(store, null);
    restore(restored, backup);
    for (Long asOf : new Long[] {null, 1L}) {
      var page = reading.readStream(
          restored, stream, null, null, null, null, null, null, null, asOf, null, null, null, null);
      var data = (Map<?, ?>) page.getEvents().get(0).getData();
      System.out.println("read " + page.getEvents().size() + " " + data.get("total"));
    }
    File raw = reading.getEventData(restored, 1L, null, null, null, null);
    System.out.println(Files.readString(raw.toPath()));
    for (Object parameters : List.of(List.of("list"), Map.of("word", "map"))) {
      var sql = parameters instanceof List ? "select ?" : "select :word";
      var statement = new SqlStatement().sql(sql).parameters(parameters);
      var rows = new SqlApi(client).runSql(restored, statement, null, null, null).getRows();
      System.out.println(rows.get(0).get(0).getActualInstance());
    }
  }
}
