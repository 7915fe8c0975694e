package demo;

import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.cloud.client.discovery.DiscoveryClient;
import org.springframework.cloud.client.loadbalancer.LoadBalanced;
import org.springframework.context.annotation.Bean;
import org.springframework.core.env.Environment;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.client.RestTemplate;

/** A service that shows one of its settings, and calls other services by name. */
@SpringBootApplication
public class App {
    public static void main(String[] args) {
        SpringApplication.run(App.class, args);
    }

    @Bean
    @LoadBalanced
    RestTemplate balanced() {
        return new RestTemplate();
    }

    @RestController
    record Routes(RestTemplate balanced, DiscoveryClient discovery, Environment settings) {
        @GetMapping("/greeting")
        String greeting() {
            return settings.getProperty("greeting", "");
        }

        @GetMapping("/call/{service}")
        String call(@PathVariable("service") String service) {
            return balanced.getForObject("http://" + service + "/greeting", String.class);
        }

        /** Sends the query that a call sends only when the load balancer's cache has expired. */
        @GetMapping("/count/{service}")
        int count(@PathVariable("service") String service) {
            return discovery.getInstances(service).size();
        }
    }
}
