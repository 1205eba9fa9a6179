// Writes numbered rows with a JavaScript driver that printed.mjs configures. Usage: writer.mjs DRIVER WRITER ATTEMPTS

import { setTimeout as sleep } from "node:timers/promises";
import * as printed from "./printed.mjs";

const [driver, writer, attempts] = process.argv.slice(2);
const INSERT = "INSERT INTO written (writer, n) VALUES ($1, $2) ON CONFLICT DO NOTHING";

const write = {
  // One connection is checked out and one is idle nearly all the time, so each fault needs both error handlers.
  async "node-postgres"(n) {
    const client = await printed.pool.connect();
    try {
      await printed.pool.query("SELECT 1");
      await sleep(100);
      await client.query(INSERT, [writer, n]);
    } finally {
      client.release();
    }
  },
  async "postgres.js"(n) {
    await sleep(100);
    await printed.sql.unsafe(INSERT, [writer, n], { prepare: true });
  },
}[driver];

for (let attempt = 0, n = 1; attempt < Number(attempts); attempt++) {
  try {
    await write(n);
    console.log(`acknowledged ${n++}`);
  } catch (error) {
    console.log(`failed: ${error.code} ${error.message}`);
    await sleep(100);
  }
}
process.exit();
