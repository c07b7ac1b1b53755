// etcd's Go client, with a lease, a quiet watch, a campaign and a waiting lock at the first of its endpoints.
//
//	client HEALTHY_ENDPOINT ENDPOINT...
//
// It speaks the protocol of `Piped` in clients.py. A rival at the healthy endpoint holds the lock and leads the election.
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"os"
	"sync"
	"time"

	etcd "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	locks "go.etcd.io/etcd/server/etcdserver/api/v3lock/v3lockpb"
)

const (
	callTimeout = 8 * time.Second
	// How long a wait may go on after its cause has ended.
	patience = 30 * time.Second
	// In seconds. Places in queues have the long lease, so that the end of the short one does not hide their fate.
	shortLease, longLease = 15, 3600
)

var (
	forever    = context.Background()
	errWaiting = errors.New("it still waits")
	// Several of these programs share a cluster.
	prefix = fmt.Sprintf("/go/%d/", os.Getpid())
)

// A check ends one wait, and returns what was lost.
type check func() map[string]error

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func background(work func() error) chan error {
	result := make(chan error, 1)
	go func() { result <- work() }()
	return result
}

func await(result chan error) error {
	select {
	case err := <-result:
		return err
	case <-time.After(patience):
		return errWaiting
	}
}

func awaitQueue(rival *etcd.Client, name string, length int64) {
	for must(rival.Get(forever, name+"/", etcd.WithPrefix(), etcd.WithCountOnly())).Count < length {
		time.Sleep(50 * time.Millisecond)
	}
}

func keepLease(client, rival *etcd.Client) check {
	id := must(client.Grant(forever, shortLease)).ID
	renewals := must(client.KeepAlive(forever, id))
	<-renewals
	ended := background(func() error {
		for range renewals {
		}
		return nil
	})
	return func() map[string]error {
		if len(ended) > 0 || must(rival.TimeToLive(forever, id)).TTL < 0 {
			return map[string]error{"lease": errors.New("it has expired")}
		}
		return nil
	}
}

func watchQuietKey(client, rival *etcd.Client) check {
	events := client.Watch(forever, prefix+"quiet", etcd.WithCreatedNotify())
	<-events
	seen := background(func() error {
		if response, open := <-events; open {
			return response.Err()
		}
		return errors.New("it was closed")
	})
	return func() map[string]error {
		must(rival.Put(forever, prefix+"quiet", ""))
		// A watch that stays open and silent is another loss than one that ends, because its program cannot notice it.
		err := await(seen)
		if errors.Is(err, errWaiting) {
			return map[string]error{"silence": err}
		}
		return map[string]error{"watch": err}
	}
}

func campaign(client, rival *etcd.Client) check {
	name := prefix + "election"
	candidate := func(at *etcd.Client) *concurrency.Election {
		return concurrency.NewElection(must(concurrency.NewSession(at, concurrency.WithTTL(longLease))), name)
	}
	leader, standby := candidate(rival), candidate(client)
	must(0, leader.Campaign(forever, ""))
	won := background(func() error { return standby.Campaign(forever, "") })
	awaitQueue(rival, name, 2)
	return func() map[string]error {
		must(0, leader.Resign(forever))
		return map[string]error{"campaign": await(won)}
	}
}

// The client waits in the server, and does not repeat its call. Whatever becomes of it, the next in the queue must get the lock.
func waitForLock(client, rival *etcd.Client) check {
	name := prefix + "lock"
	lock := func(at *etcd.Client) (*locks.LockResponse, error) {
		request := locks.LockRequest{Name: []byte(name), Lease: int64(must(rival.Grant(forever, longLease)).ID)}
		return locks.NewLockClient(at.ActiveConnection()).Lock(forever, &request)
	}
	unlock := func(held *locks.LockResponse, err error) error {
		if err == nil {
			_, err = rival.Delete(forever, string(held.Key))
		}
		return err
	}
	first := must(lock(rival))
	second := background(func() error { return unlock(lock(client)) })
	awaitQueue(rival, name, 2)
	return func() map[string]error {
		third := background(func() error { return unlock(lock(rival)) })
		must(0, unlock(first, nil))
		return map[string]error{"place": await(second), "lock": await(third)}
	}
}

func put(client *etcd.Client) {
	limited, cancel := context.WithTimeout(forever, callTimeout)
	defer cancel()
	if _, err := client.Put(limited, prefix+"busy", ""); err != nil {
		fmt.Printf("failed %q\n", err)
	} else {
		fmt.Println("ok")
	}
}

func main() {
	rival := must(etcd.New(etcd.Config{Endpoints: os.Args[1:2]}))
	// A stream stays with the member at which it began, so the client learns of the others only afterwards.
	// The campaign's watch shares the stream of the quiet one.
	client := must(etcd.New(etcd.Config{Endpoints: os.Args[2:3]}))
	checks := []check{keepLease(client, rival), watchQuietKey(client, rival), campaign(client, rival), waitForLock(client, rival)}
	client.SetEndpoints(os.Args[2:]...)
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		go put(client)
	}
	var checking sync.WaitGroup
	for _, run := range checks {
		checking.Add(1)
		go func(run check) {
			defer checking.Done()
			for what, err := range run() {
				if err != nil {
					fmt.Printf("%s %q\n", what, err)
				}
			}
		}(run)
	}
	checking.Wait()
}
