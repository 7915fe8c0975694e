// An application that registers itself, watches a service and takes a lock.
// The client reads CONSUL_HTTP_ADDR, CONSUL_HTTP_TOKEN and CONSUL_CACERT.
package main

import (
	"fmt"
	"log"

	"github.com/hashicorp/consul/api"
)

func main() {
	client, err := api.NewClient(api.DefaultConfig())
	check(err)

	// Register. The instance stays healthy while it calls UpdateTTL in time.
	ttl := &api.AgentServiceCheck{CheckID: "web-alive", TTL: "30s"}
	check(client.Agent().ServiceRegister(&api.AgentServiceRegistration{Name: "web", Port: 8080, Check: ttl}))
	defer client.Agent().ServiceDeregister("web")
	check(client.Agent().UpdateTTL("web-alive", "", api.HealthPassing))

	// Watch until db has a healthy instance. Each call after the first waits for a change.
	for index := uint64(0); ; {
		instances, meta, err := client.Health().Service("db", "", true, &api.QueryOptions{WaitIndex: index})
		check(err)
		if len(instances) > 0 {
			fmt.Println("db has port", instances[0].Service.Port)
			break
		}
		index = meta.LastIndex
	}

	// Lock. Longer work must stop when the channel that Lock returns is closed.
	lock, err := client.LockKey("web/leader")
	check(err)
	_, err = lock.Lock(nil)
	check(err)
	fmt.Println("web is the leader")
	check(lock.Unlock())
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
