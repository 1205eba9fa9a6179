// Writes numbered rows with JDBC and HikariCP, which hikari.properties configures. Usage: Writer DRIVER WRITER ATTEMPTS

import com.zaxxer.hikari.HikariConfig;
import com.zaxxer.hikari.HikariDataSource;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.SQLException;

class Writer {
    static final String INSERT = "INSERT INTO written (writer, n) VALUES (?, ?) ON CONFLICT DO NOTHING";
    static final String READ_ONLY = "25006";

    static void write(HikariDataSource pool, String writer, int n) throws SQLException {
        try (Connection connection = pool.getConnection(); PreparedStatement insert = connection.prepareStatement(INSERT)) {
            insert.setString(1, writer);
            insert.setInt(2, n);
            try {
                insert.executeUpdate();
            } catch (SQLException error) {
                if (READ_ONLY.equals(error.getSQLState())) {
                    pool.evictConnection(connection);
                }
                throw error;
            }
        }
    }

    public static void main(String[] arguments) throws InterruptedException {
        HikariConfig config = new HikariConfig("hikari.properties");
        config.setPassword(System.getenv("PGPASSWORD"));
        // By default a single failed attempt to connect ends the program at its start.
        config.setInitializationFailTimeout(-1);
        try (HikariDataSource pool = new HikariDataSource(config)) {
            for (int attempt = 0, n = 1; attempt < Integer.parseInt(arguments[2]); attempt++) {
                try {
                    write(pool, arguments[1], n);
                    System.out.println("acknowledged " + n++);
                } catch (SQLException error) {
                    System.out.println("failed: " + error.getSQLState() + " " + error);
                }
                Thread.sleep(100);
            }
        }
    }
}
