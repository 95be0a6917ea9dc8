// Run puts or linearizable reads against an etcd cluster, and print the results as one line of JSON.
//
// Each client is a closed-loop goroutine. With -batch above 1, it puts that many keys in one transaction. The clients
// share a pool of gRPC connections. With -rate, puts arrive as a Poisson process instead (open loop), as in loops.py.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"flag"
	"fmt"
	"math/rand"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"go.etcd.io/etcd/clientv3"
)

var (
	scatter = flag.Bool("scatter", false, "scatter consecutive records over the key space, as in disk_group.py")
	fill    = flag.Bool("fill", false, "put each record once, retrying after errors, and stop when all are written")
	filled  int64 // the number of records that the clients have claimed
)

func keyName(record int) string {
	if *scatter {
		return fmt.Sprintf("user%012d", int64(record)*2654435761%1000000000000)
	}
	return fmt.Sprintf("user%012d", record)
}

type result struct {
	Seconds   float64   `json:"seconds"`
	Errors    int       `json:"errors"`    // counts puts, not transactions
	Latencies []float64 `json:"latencies"` // one per successful put or transaction
	Late      int       `json:"late"`      // open loop: sent behind schedule, or never
}

func main() {
	endpoints := flag.String("endpoints", "127.0.0.1:2379", "comma-separated member addresses")
	clients := flag.Int("clients", 1, "number of closed-loop goroutines")
	connections := flag.Int("connections", 8, "maximum number of gRPC connections")
	batch := flag.Int("batch", 1, "puts per transaction")
	reads := flag.Bool("reads", false, "read instead of writing")
	size := flag.Int("value-size", 256, "value size in bytes")
	records := flag.Int("records", 10000, "number of keys")
	seconds := flag.Float64("seconds", 1, "duration in seconds")
	pause := flag.Float64("pause", 0, "each closed-loop client pauses for a random time of up to this many seconds before a call")
	rate := flag.Float64("rate", 0, "puts per second in an open loop")
	late := flag.Float64("late", 0.01, "seconds behind schedule at which a send counts as late")
	caFile := flag.String("ca-file", "", "connect with TLS, and trust the certificates in this PEM file")
	flag.Parse()
	if *batch > *records {
		fmt.Fprintf(os.Stderr, "%d puts in a transaction need as many keys, not %d\n", *batch, *records)
		os.Exit(1)
	}

	var shared []*clientv3.Client
	for i := 0; i < *connections && i < *clients; i++ {
		client, err := clientv3.New(clientv3.Config{
			Endpoints: strings.Split(*endpoints, ","), DialTimeout: 10 * time.Second, TLS: tlsConfig(*caFile),
		})
		if err != nil {
			fmt.Fprintln(os.Stderr, err)
			os.Exit(1)
		}
		defer client.Close()
		shared = append(shared, client)
	}
	warmUp, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	for _, client := range shared { // wait for the connection and a leader
		if _, err := client.Put(warmUp, "warm", "up"); err != nil {
			fmt.Fprintln(os.Stderr, err)
			os.Exit(1)
		}
	}

	if *rate > 0 {
		report(openLoop(shared, *rate, *seconds, *late, *size, *records))
		return
	}
	workers := make([]result, *clients)
	var all sync.WaitGroup
	begin := time.Now()
	end := begin.Add(time.Duration(*seconds * float64(time.Second)))
	for i := range workers {
		all.Add(1)
		go func(i int) {
			defer all.Done()
			rng := rand.New(rand.NewSource(int64(i)))
			workers[i].run(shared[i%len(shared)], rng, *batch, *size, *records, *reads, *pause, end)
		}(i)
	}
	all.Wait()
	total := result{Seconds: time.Since(begin).Seconds(), Latencies: []float64{}}
	for _, w := range workers {
		total.Errors += w.Errors
		total.Latencies = append(total.Latencies, w.Latencies...)
	}
	report(total)
}

// tlsConfig returns nil, which means no TLS, if caFile is empty.
func tlsConfig(caFile string) *tls.Config {
	if caFile == "" {
		return nil
	}
	roots := x509.NewCertPool()
	if pem, err := os.ReadFile(caFile); err != nil || !roots.AppendCertsFromPEM(pem) {
		fmt.Fprintf(os.Stderr, "cannot read a PEM certificate from %s\n", caFile)
		os.Exit(1)
	}
	return &tls.Config{RootCAs: roots}
}

func report(total result) {
	if err := json.NewEncoder(os.Stdout).Encode(total); err != nil {
		os.Exit(1)
	}
}

// openLoop sends each put in its own goroutine, and measures latency from the scheduled send time.
func openLoop(clients []*clientv3.Client, rate, seconds, late float64, size, records int) result {
	total, rng, value := result{Latencies: []float64{}}, rand.New(rand.NewSource(0)), make([]byte, size)
	var all sync.WaitGroup
	var lock sync.Mutex
	begin := time.Now()
	for due, count := rng.ExpFloat64()/rate, 0; due < seconds; due, count = due+rng.ExpFloat64()/rate, count+1 {
		rng.Read(value)
		put := clientv3.OpPut(keyName(rng.Intn(records)), string(value))
		now := time.Since(begin).Seconds()
		for ; now < due; now = time.Since(begin).Seconds() {
			// time.Sleep rounds up to a millisecond, which would count as etcd's latency.
			wait := syscall.NsecToTimeval(int64((due - now) * 1e9))
			syscall.Select(0, nil, nil, nil, &wait)
		}
		if now > 2*seconds {
			total.Late += int((seconds - due) * rate)
			break
		}
		if now-due > late {
			total.Late++
		}
		all.Add(1)
		go func(client *clientv3.Client, due float64) {
			defer all.Done()
			ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
			defer cancel()
			_, err := client.Do(ctx, put)
			took := time.Since(begin).Seconds() - due
			lock.Lock()
			defer lock.Unlock()
			if err != nil {
				total.Errors++
			} else {
				total.Latencies = append(total.Latencies, took)
			}
		}(clients[count%len(clients)], due)
	}
	all.Wait()
	total.Seconds = time.Since(begin).Seconds()
	return total
}

func (w *result) run(client *clientv3.Client, rng *rand.Rand, batch, size, records int, reads bool, pause float64, end time.Time) {
	value := make([]byte, size)
	first := -1 // with -fill, the first record of the batch that is not written yet
	for time.Now().Before(end) {
		if *fill && first < 0 {
			if first = int(atomic.AddInt64(&filled, int64(batch))) - batch; first >= records {
				return
			}
		}
		if pause > 0 { // keeps the clients from falling into step
			time.Sleep(time.Duration(rng.Float64() * pause * float64(time.Second)))
		}
		puts := make([]clientv3.Op, 0, batch)
		taken := make(map[int]bool, batch) // a transaction can put a key only once
		for len(puts) < batch {
			key := rng.Intn(records)
			if *fill {
				key = (first + len(puts)) % records
			}
			for taken[key] {
				key = (key + 1) % records
			}
			taken[key] = true
			rng.Read(value)
			if name := keyName(key); reads {
				puts = append(puts, clientv3.OpGet(name))
			} else {
				puts = append(puts, clientv3.OpPut(name, string(value)))
			}
		}
		ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
		sent := time.Now()
		var err error
		if batch == 1 {
			_, err = client.Do(ctx, puts[0])
		} else {
			_, err = client.Txn(ctx).Then(puts...).Commit()
		}
		took := time.Since(sent).Seconds()
		cancel()
		if err != nil {
			w.Errors += batch
			continue
		}
		w.Latencies = append(w.Latencies, took)
		first = -1
	}
}
