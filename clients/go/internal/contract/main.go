// The Go application of tests/contract/clients, whose application.py describes the arguments and the commands.
package main

import (
	"bufio"
	"context"
	"crypto/tls"
	"crypto/x509"
	"database/sql"
	"encoding/json"
	"log"
	"net"
	"os"
	"sync"
	"time"

	"github.com/go-sql-driver/mysql"

	primacy "primacy/client"
)

type settings struct {
	Cluster, User, Password, Token string
	Nodes, Fallback                []string
	Addresses                      map[string]string
	WaitS                          float64 `json:"wait_s"`
	MaxLagS                        float64 `json:"max_lag_s"`
	CaFile                         string  `json:"ca_file"`
}

type command struct {
	ID   int64
	Name string
}

type reply = map[string]any

func main() {
	var given settings
	must(json.Unmarshal([]byte(os.Args[1]), &given))
	database, err := mysql.ParseDSN(given.User + ":" + given.Password + "@/app?tls=preferred")
	must(err)
	database.DialFunc = func(ctx context.Context, network, address string) (net.Conn, error) {
		if mapped, isMapped := given.Addresses[address]; isMapped {
			address = mapped
		}
		return new(net.Dialer).DialContext(ctx, network, address)
	}
	config := primacy.Config{Cluster: given.Cluster, Nodes: given.Nodes, Token: given.Token, Fallback: given.Fallback}
	config.Wait = time.Duration(given.WaitS * float64(time.Second))
	if given.CaFile != "" {
		authority, err := os.ReadFile(given.CaFile)
		must(err)
		config.TLS = &tls.Config{RootCAs: x509.NewCertPool()}
		config.TLS.RootCAs.AppendCertsFromPEM(authority)
	}
	connector, err := primacy.NewConnector(config, database)
	must(err)
	db := sql.OpenDB(connector)
	defer db.Close()
	var readers *sql.DB
	if given.MaxLagS > 0 {
		replicas, err := primacy.NewReplicaConnector(config, database, time.Duration(given.MaxLagS*float64(time.Second)))
		must(err)
		readers = sql.OpenDB(replicas)
		defer readers.Close()
	}
	var printing sync.Mutex
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		var next command
		must(json.Unmarshal(lines.Bytes(), &next))
		go func() {
			result := reply{}
			switch next.Name {
			case "write":
				result = write(db, next.ID)
			case "select":
				result = selectPort(db)
			case "read":
				result = selectPort(readers)
			case "primary":
				if primary, isKnown := connector.Primary(); isKnown {
					result = reply{"endpoint": primary.Endpoint, "epoch": primary.Epoch, "age_s": primary.Age.Seconds()}
				}
			}
			result["id"] = next.ID
			printing.Lock()
			defer printing.Unlock()
			must(json.NewEncoder(os.Stdout).Encode(result))
		}()
	}
}

func write(db *sql.DB, row int64) reply {
	transaction, err := db.Begin()
	if err != nil {
		return reply{"error": err.Error()}
	}
	defer transaction.Rollback()
	var port int
	if _, err = transaction.Exec("INSERT INTO writes (id) VALUES (?)", row); err == nil {
		if err = transaction.QueryRow("SELECT @@port").Scan(&port); err == nil {
			err = transaction.Commit()
		}
	}
	if err != nil {
		return reply{"error": err.Error(), "was_open": true}
	}
	return reply{"port": port}
}

func selectPort(db *sql.DB) reply {
	var port int
	if err := db.QueryRow("SELECT @@port").Scan(&port); err != nil {
		return reply{"error": err.Error()}
	}
	return reply{"port": port}
}

func must(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
