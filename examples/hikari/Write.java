import com.zaxxer.hikari.HikariConfig;
import com.zaxxer.hikari.HikariDataSource;
import java.sql.SQLException;
import java.util.concurrent.ThreadLocalRandom;
import javax.sql.DataSource;

/** Inserts rows through HAProxy, and prints the port of the server or the error of each transaction. */
public class Write {
  public static void main(String[] arguments) {
    // By default, a connection that was used within the last 500 ms is not validated.
    System.setProperty("com.zaxxer.hikari.aliveBypassWindowMs", "-1");
    var config = new HikariConfig();
    config.setJdbcUrl(arguments[0]);
    config.setUsername(System.getenv("DATABASE_USER"));
    config.setPassword(System.getenv("DATABASE_PASSWORD"));
    config.setAutoCommit(false);
    config.setMaximumPoolSize(16);
    config.setMinimumIdle(4);
    var pool = new HikariDataSource(config);
    for (int thread = 0; thread < 8; thread++) {
      new Thread(() -> run(pool)).start();
    }
  }

  private static void run(DataSource pool) {
    var random = ThreadLocalRandom.current();
    while (true) {
      java.util.concurrent.locks.LockSupport.parkNanos(random.nextLong(250_000_000));
      try (var connection = pool.getConnection(); var statement = connection.createStatement()) {
        statement.executeUpdate("INSERT INTO writes (id) VALUES (" + random.nextLong(Long.MAX_VALUE) + ")");
        var rows = statement.executeQuery("SELECT @@port");
        rows.next();
        int port = rows.getInt(1);
        connection.commit();
        System.out.println(port);
      } catch (SQLException error) {
        System.out.println("error: " + error.getMessage().lines().findFirst().orElse(""));
      }
    }
  }
}
