// Writes numbered rows with pgx. The printed text, which defines poolConfig, is appended to this file.
// Usage: writer DRIVER WRITER ATTEMPTS
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"strconv"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"
)

const readOnly = "25006"

func write(pool *pgxpool.Pool, writer string, n int) error {
	ctx, cancel := context.WithTimeout(context.Background(), 8*time.Second)
	defer cancel()
	conn, err := pool.Acquire(ctx)
	if err != nil {
		return err
	}
	defer conn.Release()
	_, err = conn.Exec(ctx, "INSERT INTO written (writer, n) VALUES ($1, $2) ON CONFLICT DO NOTHING", writer, n)
	var refusal *pgconn.PgError
	if errors.As(err, &refusal) && refusal.Code == readOnly {
		conn.Conn().Close(ctx)
	}
	return err
}

func main() {
	attempts, err := strconv.Atoi(os.Args[3])
	if err != nil {
		log.Fatal(err)
	}
	config, err := poolConfig()
	if err != nil {
		log.Fatal(err)
	}
	pool, err := pgxpool.NewWithConfig(context.Background(), config)
	if err != nil {
		log.Fatal(err)
	}
	for n := 1; attempts > 0; attempts-- {
		if err := write(pool, os.Args[2], n); err != nil {
			fmt.Println("failed:", err)
		} else {
			fmt.Println("acknowledged", n)
			n++
		}
		time.Sleep(100 * time.Millisecond)
	}
}
