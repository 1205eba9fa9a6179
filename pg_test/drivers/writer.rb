# Writes numbered rows with Active Record, which database.yml configures. Usage: writer.rb DRIVER WRITER ATTEMPTS

require "active_record"
require "active_support/configuration_file"

_driver, writer, attempts = ARGV
$stdout.sync = true
# Rails reads the file in this way, which evaluates ERB.
ActiveRecord::Base.establish_connection(ActiveSupport::ConfigurationFile.parse("database.yml")["production"])

n = 1
Integer(attempts).times do
  begin
    # As in a request, the connection is checked out, which verifies it.
    ActiveRecord::Base.connection_pool.with_connection do |connection|
      connection.execute("INSERT INTO written (writer, n) VALUES (#{connection.quote(writer)}, #{n}) ON CONFLICT DO NOTHING")
    end
    puts "acknowledged #{n}"
    n += 1
  rescue ActiveRecord::ActiveRecordError, PG::Error => error
    puts "failed: #{error.inspect}"
  end
  sleep 0.1
end
