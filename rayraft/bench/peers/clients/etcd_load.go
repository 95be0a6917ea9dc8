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
	"hash/crc32"
	"math/bits"
	"math/rand"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3" // etcd_client.py replaces this path for etcd 3.4
)

const (
	histogramPrecisionBits = 11 // as in histogram.py
	callTimeout            = 30 * time.Second
	warmUpTime             = 50 * time.Millisecond
	keysPerRead            = 1000
	bytesPerRead           = 1 << 20
)

var (
	verify  = flag.Bool("verify", false, "give each key one writer, and read all records back afterward; needs -batch=1")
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

// result grows with the range of the latencies and with the duration, but not with the number of calls.
type result struct {
	Seconds     float64       `json:"seconds"`
	Errors      int           `json:"errors"`      // counts puts, not transactions
	Histogram   map[int64]int `json:"histogram"`   // successful calls by latency in nanoseconds, rounded down
	Total       float64       `json:"total"`       // the sum of their latencies, in seconds
	Max         float64       `json:"max"`         // the longest of them
	Completions []int         `json:"completions"` // successful calls in each second
	Late        int           `json:"late"`        // open loop: sent behind schedule, or never
	begin       time.Time
	lock        sync.Mutex
}

// record counts a call with this many puts that has just ended.
func (r *result) record(sent time.Time, puts int, err error) {
	now := time.Now()
	r.lock.Lock()
	defer r.lock.Unlock()
	if err != nil {
		r.Errors += puts
		return
	}
	took := now.Sub(sent)
	bucket := took.Nanoseconds()
	if shift := bits.Len64(uint64(bucket)) - histogramPrecisionBits; shift > 0 {
		bucket = bucket >> shift << shift
	}
	r.Histogram[bucket]++
	r.Total += took.Seconds()
	if took.Seconds() > r.Max {
		r.Max = took.Seconds()
	}
	second := int(now.Sub(r.begin) / time.Second)
	for len(r.Completions) <= second {
		r.Completions = append(r.Completions, 0)
	}
	r.Completions[second]++
}

// write describes the last put of a key.
type write struct {
	checksum uint32
	sent     bool
	failed   bool // this put or an earlier one; it may take effect at any time, or never
}

type closedLoop struct {
	clients, batch, size, records int
	reads, pause, seconds         float64
	written                       []write // by record; only with -verify
}

func exitIf(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func main() {
	endpoints := flag.String("endpoints", "127.0.0.1:2379", "comma-separated member addresses")
	clients := flag.Int("clients", 1, "number of closed-loop goroutines")
	connections := flag.Int("connections", 8, "maximum number of gRPC connections")
	batch := flag.Int("batch", 1, "puts per transaction")
	reads := flag.Float64("reads", 0, "the share of calls that read instead of writing")
	size := flag.Int("value-size", 256, "value size in bytes")
	records := flag.Int("records", 10000, "number of keys")
	seconds := flag.Float64("seconds", 1, "duration in seconds")
	pause := flag.Float64("pause", 0, "each closed-loop client pauses for a random time of up to this many seconds before a call")
	rate := flag.Float64("rate", 0, "puts per second in an open loop")
	late := flag.Float64("late", 0.01, "seconds behind schedule at which a send counts as late")
	caFile := flag.String("ca-file", "", "connect with TLS, and trust the certificates in this PEM file")
	flag.Parse()
	if *batch > *records {
		exitIf(fmt.Errorf("%d puts in a transaction need as many keys, not %d", *batch, *records))
	}
	if *verify && (*batch > 1 || *clients > *records) {
		exitIf(fmt.Errorf("-verify needs -batch=1 and a record for each client"))
	}

	var shared []*clientv3.Client
	for i := 0; i < *connections && i < *clients; i++ {
		client, err := clientv3.New(clientv3.Config{
			Endpoints: strings.Split(*endpoints, ","), DialTimeout: 10 * time.Second, TLS: tlsConfig(*caFile),
		})
		exitIf(err)
		defer client.Close()
		ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
		_, err = client.Get(ctx, keyName(0)) // waits for the connection and a leader
		cancel()
		exitIf(err)
		shared = append(shared, client)
	}
	warmUp(shared)

	total := &result{Histogram: map[int64]int{}, Completions: []int{}}
	load := closedLoop{*clients, *batch, *size, *records, *reads, *pause, *seconds, nil}
	if *verify {
		load.written = make([]write, *records)
	}
	if *rate > 0 {
		openLoop(total, shared, *rate, *seconds, *late, *size, *records)
	} else {
		load.run(total, shared)
	}
	total.Seconds = time.Since(total.begin).Seconds()
	if *verify {
		exitIf(load.readBack(shared[0]))
	}
	exitIf(json.NewEncoder(os.Stdout).Encode(total))
}

// warmUp reads on every connection. Each round starts a new process, whose first calls would be slow.
func warmUp(clients []*clientv3.Client) {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	var all sync.WaitGroup
	end := time.Now().Add(warmUpTime)
	for _, client := range clients {
		all.Add(1)
		go func(client *clientv3.Client) {
			defer all.Done()
			for time.Now().Before(end) {
				client.Get(ctx, keyName(0)) // the measured calls report any error
			}
		}(client)
	}
	all.Wait()
}

// tlsConfig returns nil, which means no TLS, if caFile is empty.
func tlsConfig(caFile string) *tls.Config {
	if caFile == "" {
		return nil
	}
	roots := x509.NewCertPool()
	if pem, err := os.ReadFile(caFile); err != nil || !roots.AppendCertsFromPEM(pem) {
		exitIf(fmt.Errorf("cannot read a PEM certificate from %s", caFile))
	}
	return &tls.Config{RootCAs: roots}
}

// openLoop sends each put in its own goroutine, and measures latency from the scheduled send time.
func openLoop(total *result, clients []*clientv3.Client, rate, seconds, late float64, size, records int) {
	rng, value := rand.New(rand.NewSource(0)), make([]byte, size)
	var all sync.WaitGroup
	begin := time.Now()
	total.begin = begin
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
			ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
			defer cancel()
			_, err := client.Do(ctx, put)
			total.record(begin.Add(duration(due)), 1, err)
		}(clients[count%len(clients)], due)
	}
	all.Wait()
}

func duration(seconds float64) time.Duration {
	return time.Duration(seconds * float64(time.Second))
}

// run starts the clock once every client is ready.
func (l *closedLoop) run(total *result, connections []*clientv3.Client) {
	var ready, done sync.WaitGroup
	start, seed := make(chan struct{}), time.Now().UnixNano() // a fixed seed would repeat the keys in every round
	ready.Add(l.clients)
	done.Add(l.clients)
	for i := 0; i < l.clients; i++ {
		go func(i int) {
			defer done.Done()
			rng, value := rand.New(rand.NewSource(seed+int64(i))), make([]byte, l.size)
			ready.Done()
			<-start
			l.call(total, connections[i%len(connections)], i, rng, value)
		}(i)
	}
	ready.Wait()
	total.begin = time.Now()
	close(start)
	done.Wait()
}

func (l *closedLoop) call(total *result, client *clientv3.Client, index int, rng *rand.Rand, value []byte) {
	batch, records, end := l.batch, l.records, total.begin.Add(duration(l.seconds))
	first := -1 // with -fill, the first record of the batch that is not written yet
	for time.Now().Before(end) {
		if *fill && first < 0 {
			if first = int(atomic.AddInt64(&filled, int64(batch))) - batch; first >= records {
				return
			}
		}
		if l.pause > 0 { // keeps the clients from falling into step
			time.Sleep(duration(rng.Float64() * l.pause))
		}
		puts := make([]clientv3.Op, 0, batch)
		taken := make(map[int]bool, batch) // a transaction can put a key only once
		var key int
		for len(puts) < batch {
			switch {
			case *fill:
				key = (first + len(puts)) % records
			case *verify:
				key = index + l.clients*rng.Intn((records-index+l.clients-1)/l.clients)
			default:
				key = rng.Intn(records)
			}
			for taken[key] {
				key = (key + 1) % records
			}
			taken[key] = true
			if rng.Float64() < l.reads {
				puts = append(puts, clientv3.OpGet(keyName(key)))
				continue
			}
			rng.Read(value)
			puts = append(puts, clientv3.OpPut(keyName(key), string(value)))
		}
		ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
		sent := time.Now()
		var err error
		if batch == 1 {
			_, err = client.Do(ctx, puts[0])
		} else {
			_, err = client.Txn(ctx).Then(puts...).Commit()
		}
		total.record(sent, batch, err)
		cancel()
		if err == nil {
			first = -1
		} else if *fill && strings.Contains(err.Error(), "large") { // a request over the size limit never succeeds
			exitIf(err)
		}
		if *verify {
			l.written[key] = write{crc32.ChecksumIEEE(value), true, l.written[key].failed || err != nil}
		}
	}
}

// readBack checks that every record exists, and that it holds its last acknowledged value.
func (l *closedLoop) readBack(client *clientv3.Client) error {
	step := keysPerRead
	if step*l.size > bytesPerRead {
		step = 1 + bytesPerRead/l.size
	}
	for first := 0; first < l.records; first += step {
		ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
		found, err := client.Get(ctx, keyName(first), clientv3.WithRange(keyName(first+step)))
		cancel()
		if err != nil {
			return err
		}
		for at := 0; at < step && first+at < l.records; at++ {
			name, last := keyName(first+at), l.written[first+at]
			if at >= len(found.Kvs) || string(found.Kvs[at].Key) != name {
				return fmt.Errorf("verification failed: %s is missing", name)
			}
			if last.sent && !last.failed && crc32.ChecksumIEEE(found.Kvs[at].Value) != last.checksum {
				return fmt.Errorf("verification failed: %s does not hold its last acknowledged value", name)
			}
		}
	}
	return nil
}
