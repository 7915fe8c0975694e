package main

import (
	"flag"
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/consul/api"
	"github.com/hashicorp/consul/sdk/testutil"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

const patience = 3 * time.Minute

var attempts = flag.Int("attempts", 1, "maximum starts of each server; the SDK gives one start 2 s to open its port")

func TestFourServersStartTogether(t *testing.T) {
	var servers [4]*testutil.TestServer
	var starts sync.WaitGroup
	for i := range servers {
		starts.Go(func() { servers[i] = start(t) })
	}
	starts.Wait()
	for _, server := range servers {
		require.NotNil(t, server, "a server did not start")
		client, err := api.NewClient(&api.Config{Address: server.HTTPAddr})
		require.NoError(t, err)
		require.EventuallyWithT(t, func(c *assert.CollectT) {
			_, err := client.KV().Put(&api.KVPair{Key: "started"}, nil)
			assert.NoError(c, err)
		}, patience, 100*time.Millisecond)
	}
}

func start(t *testing.T) *testutil.TestServer {
	for range *attempts {
		server, err := testutil.NewTestServerConfigT(t, nil)
		if err == nil {
			server.Config.StopTimeout = patience
			t.Cleanup(func() { assert.NoError(t, server.Stop()) })
			return server
		}
		t.Log(err)
	}
	return nil
}
