// Inserts rows through the connector, and prints the port of the server or the error of each transaction:
// DSN='app:PASSWORD@/app' write CLUSTER NODE:14053...
package main

import (
	"database/sql"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"time"

	"github.com/go-sql-driver/mysql"

	primacy "primacy/client"
)

func main() {
	database, err := mysql.ParseDSN(os.Getenv("DSN"))
	if err != nil || len(os.Args) < 3 {
		log.Fatal("usage: DSN='app:PASSWORD@/app' write CLUSTER NODE:14053...")
	}
	connector, err := primacy.NewConnector(primacy.Config{Cluster: os.Args[1], Nodes: os.Args[2:]}, database)
	if err != nil {
		log.Fatal(err)
	}
	db := sql.OpenDB(connector)
	db.SetMaxIdleConns(16)
	for range 8 {
		go func() {
			for {
				time.Sleep(rand.N(250 * time.Millisecond))
				if port, err := write(db); err != nil {
					fmt.Println("error:", err)
				} else {
					fmt.Println(port)
				}
			}
		}()
	}
	select {}
}

func write(db *sql.DB) (port int, err error) {
	transaction, err := db.Begin()
	if err != nil {
		return 0, err
	}
	defer transaction.Rollback()
	if _, err := transaction.Exec("INSERT INTO writes (id) VALUES (?)", rand.Int64()); err != nil {
		return 0, err
	}
	if err := transaction.QueryRow("SELECT @@port").Scan(&port); err != nil {
		return 0, err
	}
	return port, transaction.Commit()
}
