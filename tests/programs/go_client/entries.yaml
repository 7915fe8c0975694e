# Together, these entries set every field of the Go client's types. They are written in this order.
stored:
  - Kind: mesh
    TransparentProxy: {MeshDestinationsOnly: true}
    AllowEnablingPermissiveMutualTLS: true
    ValidateClusters: true
    TLS:
      Incoming: &tls {TLSMinVersion: TLSv1_2, TLSMaxVersion: TLSv1_3, CipherSuites: &ciphers [TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256]}
      Outgoing: {<<: *tls, ECDHCurves: [P-256]}
    HTTP:
      SanitizeXForwardedClientCert: true
      Incoming:
        RequestNormalization:
          InsecureDisablePathNormalization: true
          MergeSlashes: true
          PathWithEscapedSlashesAction: REJECT_REQUEST
          HeadersWithUnderscoresAction: DROP_HEADER
    Peering: {PeerThroughMeshGateways: true}

  # The routes come before the protocols of their services.
  - Kind: http-route
    Name: shop
    Parents: &parents [{Kind: api-gateway, Name: edge, SectionName: a}]
    Hostnames: [shop.test]
    Rules:
      - Matches:
          - Method: GET
            Path: {Match: prefix, Value: /a}
            Headers: [{Match: exact, Name: a, Value: b, Invert: true}]
            Query: [{Match: exact, Name: a, Value: b}]
          - {}
        Filters: &filters
          Headers: [&headers {Add: {a: b}, Set: {c: d}, Remove: [e]}]
          URLRewrite: {Path: /b}
          RetryFilter: &retries {NumRetries: 2, RetryOn: [reset], RetryOnStatusCodes: [503], RetryOnConnectFailure: true}
          TimeoutFilter: &timeouts {RequestTimeout: 5s, IdleTimeout: 1500ms}
          JWT: &jwt {Providers: [{Name: sso, VerifyClaims: [{Path: [role], Value: staff}]}]}
        ResponseFilters: {Headers: [*headers]}
        Services:
          - Name: shop
            Weight: 2
            Filters: *filters
            ResponseFilters: {Headers: [*headers]}
            TLS: &sds {SDS: {ClusterName: sds, CertResource: shop}}
            Limits: &limits {MaxConnections: 1, MaxPendingRequests: 0, MaxConcurrentRequests: 3}
  - Kind: tcp-route
    Name: bank
    Parents: *parents
    Services:
      - Name: bank
        TLS: *sds
        Limits: &zeros
          <<: *limits
          PassiveHealthCheck: &ejection
            Interval: 1s
            MaxFailures: 2
            BaseEjectionTime: 3s
            MaxEjectionPercent: 0
            Consecutive5xx: 0
            EnforcingConsecutive5xx: 0
            ConsecutiveGatewayFailure: 0
            EnforcingConsecutiveGatewayFailure: 0

  - {Kind: service-defaults, Name: bank, Protocol: tcp, ExternalSNI: bank.test, Destination: {Addresses: [bank.test], Port: 443}}
  - {Kind: proxy-defaults, Name: global, AccessLogs: {Enabled: true, JSONFormat: '{"a":"%PROTOCOL%"}'}}
  - Kind: proxy-defaults
    Name: global
    Config: {protocol: http}
    AccessLogs: {Enabled: true, DisableListenerLogs: true, Type: file, Path: /access.log, TextFormat: "%PROTOCOL%"}
    FailoverPolicy: &policy {Mode: sequential, Regions: [west]}
    PrioritizeByLocality: {Mode: failover}
    <<: &proxy
      Mode: transparent
      TransparentProxy: {OutboundListenerPort: 15002, DialedDirectly: true}
      MutualTLSMode: strict
      MeshGateway: {Mode: local}
      Expose: {Checks: true, Paths: [{ListenerPort: 1, Path: /a, LocalPathPort: 2, Protocol: http}]}
      EnvoyExtensions:
        - Name: builtin/lua
          Required: true
          ConsulVersion: ">= 1.0"
          EnvoyVersion: ">= 1.0"
          Arguments: {ProxyType: connect-proxy, Listener: inbound, Script: function envoy_on_request(h) end}
  - Kind: service-defaults
    Name: shop
    <<: *proxy
    MaxInboundConnections: 1
    LocalConnectTimeoutMs: 2
    LocalRequestTimeoutMs: 3
    MaxRequestHeadersKB: 96
    BalanceInboundConnections: exact_balance
    UpstreamConfig:
      Defaults: {Protocol: http, ConnectTimeoutMs: 1, Limits: *limits, PassiveHealthCheck: *ejection, MeshGateway: {Mode: remote}}
      Overrides: [{Name: a, Peer: p, EnvoyListenerJSON: "{}", EnvoyClusterJSON: "{}", BalanceOutboundConnections: exact_balance}]
    RateLimits:
      InstanceLevel:
        <<: &rate {RequestsPerSecond: 1, RequestsMaxBurst: 2}
        Routes: [{<<: *rate, PathExact: /a}, {<<: *rate, PathPrefix: /b}, {<<: *rate, PathRegex: /c}]

  - Kind: service-resolver
    Name: shop
    DefaultSubset: v1
    Subsets: {v1: {Filter: Service.Port == 1, OnlyPassing: true}, v2: {}}
    Failover:
      v1: {Service: shop, ServiceSubset: v2, Datacenters: [dc2], Policy: *policy}
      v2: {Targets: [&remote {Service: shop, ServiceSubset: v1, Datacenter: dc2}, {Peer: p}]}
    ConnectTimeout: 1s
    RequestTimeout: 2s
    PrioritizeByLocality: {Mode: failover}
    LoadBalancer:
      Policy: ring_hash
      RingHashConfig: {MinimumRingSize: 8, MaximumRingSize: 16}
      HashPolicies:
        - {Field: cookie, FieldValue: a, CookieConfig: {TTL: 1s, Path: /}, Terminal: true}
        - {Field: cookie, FieldValue: b, CookieConfig: {Session: true}}
        - {SourceIP: true}
  - {Kind: service-resolver, Name: a, LoadBalancer: {Policy: least_request, LeastRequestConfig: {ChoiceCount: 3}}}
  - {Kind: service-resolver, Name: b, Redirect: *remote}
  - {Kind: service-resolver, Name: c, Redirect: {Service: shop, Peer: p}}
  - Kind: service-splitter
    Name: shop
    Splits:
      - {Weight: 33.33, <<: &subset {Service: shop, ServiceSubset: v2, RequestHeaders: *headers, ResponseHeaders: *headers}}
      - {Weight: 66.67, Service: a}
  - Kind: service-router
    Name: shop
    Routes:
      - Match: {HTTP: {PathExact: /a, CaseInsensitive: true, Methods: [GET]}}
        Destination: {<<: [*subset, *retries, *timeouts], PrefixRewrite: /b, Namespace: default}
      - Match: {HTTP: {PathPrefix: /a, QueryParam: &tests [{Name: a, Present: true}, {Name: b, Exact: b}, {Name: c, Regex: c}]}}
      - Match: {HTTP: {PathRegex: /a, Header: *tests}}
      - Match: {HTTP: {Header: &affixes [{Name: a, Prefix: a}, {Name: b, Suffix: b, Invert: true}]}}

  # No proxy runs in this test, so nothing fetches these keys.
  - Kind: jwt-provider
    Name: sso
    Issuer: sso
    Audiences: [shop]
    Locations: [{Header: {Name: a, ValuePrefix: b, Forward: true}}, {QueryParam: {Name: c}}, {Cookie: {Name: d}}]
    Forwarding: {HeaderName: claims, PadForwardPayloadHeader: true}
    ClockSkewSeconds: 5
    CacheConfig: {Size: 6}
    JSONWebKeySet:
      Remote:
        URI: &uri https://127.0.0.1/keys
        RequestTimeoutMs: 1000
        CacheDuration: 2m
        FetchAsynchronously: true
        UseSNI: true
        RetryPolicy: {NumRetries: 1, RetryPolicyBackOff: {BaseInterval: 1s, MaxInterval: 2s}}
        JWKSCluster: {DiscoveryType: STATIC, ConnectTimeout: 1s, TLSCertificates: {TrustedCA: {Filename: /ca.pem}}}
  - <<: &provider {Kind: jwt-provider, Name: other, ClockSkewSeconds: 5}
    JSONWebKeySet: {Local: {Filename: /keys.json}}
  - <<: *provider
    JSONWebKeySet: {Local: {JWKS: eyJrZXlzIjpbeyJrdHkiOiJvY3QiLCJrIjoiYWEifV19}}
  - <<: *provider
    JSONWebKeySet: {Remote: {URI: *uri, JWKSCluster: {TLSCertificates: {TrustedCA: {EnvironmentVariable: CA}}}}}
  - <<: *provider
    JSONWebKeySet: {Remote: {URI: *uri, JWKSCluster: {TLSCertificates: {TrustedCA: {InlineString: $CERTIFICATE}}}}}
  - <<: *provider
    JSONWebKeySet: {Remote: {URI: *uri, JWKSCluster: {TLSCertificates: {TrustedCA: {InlineBytes: $CERTIFICATE}}}}}
  - Kind: service-intentions
    Name: shop
    JWT: *jwt
    Sources:
      - Name: a
        Precedence: 9
        Type: consul
        Permissions:
          - {Action: allow, JWT: *jwt, HTTP: {PathExact: /a, Methods: [GET], Header: *tests}}
          - {Action: deny, HTTP: {PathPrefix: /b, Header: *affixes}}
          - {Action: deny, HTTP: {PathRegex: /c, Header: [{Name: a, Contains: a, IgnoreCase: true}]}}
      - {Name: b, Peer: p, Action: deny, Description: note, Precedence: 9, Type: consul}
  - {Kind: exported-services, Name: default, Services: [{Name: shop, Consumers: [{Peer: p}]}]}

  - Kind: ingress-gateway
    Name: in
    TLS: {<<: [*tls, *sds], Enabled: true}
    Defaults: *zeros
    Listeners:
      - Port: 1
        Protocol: http
        TLS: {Enabled: false}
        Services: [{<<: *zeros, Name: shop, Hosts: [shop.test], TLS: *sds, RequestHeaders: *headers, ResponseHeaders: *headers}]
  - Kind: terminating-gateway
    Name: out
    Services: [{Name: bank, CAFile: /ca, CertFile: /cert, KeyFile: /key, SNI: bank.test, DisableAutoHostRewrite: true}]
  - {Kind: file-system-certificate, Name: shop, Certificate: /cert, PrivateKey: /key}
  - {Kind: inline-certificate, Name: shop, Certificate: $CERTIFICATE, PrivateKey: $PRIVATE_KEY}
  - Kind: api-gateway
    Name: edge
    TLS: *tls
    Defaults: *zeros
    Listeners:
      - Name: a
        Hostname: shop.test
        Port: 1
        Protocol: http
        MaxRequestHeadersKB: 96
        TLS: {Certificates: [{Kind: inline-certificate, Name: shop}], MinVersion: TLSv1_2, MaxVersion: TLSv1_3, CipherSuites: *ciphers}
        Default: {JWT: *jwt}
        Override: {JWT: *jwt}
      - &listener {Name: b, Port: 2, Protocol: tcp, TLS: *sds}

# The error must contain the key.
refused:
  ExtAuthz: {Kind: api-gateway, Name: x, Listeners: [*listener], ExtAuthz: {Enabled: true}}
  Filters.ExtAuthz: {Kind: http-route, Name: x, Rules: [{Filters: {ExtAuthz: {Enabled: true}}}]}
  Filters.ExtProc: {Kind: http-route, Name: x, Rules: [{Filters: {ExtProc: [{Mode: disabled}]}}]}
  Limits.PassiveHealthCheck:
    {Kind: service-defaults, Name: x, UpstreamConfig: {Defaults: {Limits: {PassiveHealthCheck: {EnforcingConsecutive5xx: 50}}}}}
  '"config"': {Kind: rate-limit, Name: global, Config: {ReadRate: 10}}
  CaCertificateProviderInstance:
    <<: *provider
    JSONWebKeySet:
      Remote: {URI: *uri, JWKSCluster: {TLSCertificates: {CaCertificateProviderInstance: {InstanceName: a, CertificateName: b}}}}
  CredentialInjection: {Kind: terminating-gateway, Name: x, CredentialInjection: {UDSPath: /socket, MessageTimeout: 1s}}
  Credential: {Kind: terminating-gateway, Name: x, Services: [{Name: bank, Credential: {Mode: inject, BindingID: a}}]}
