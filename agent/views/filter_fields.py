"""The fields that `?filter=` can select. As in Consul, indexes, times and user-defined data are excluded."""

from rostra.runtime.parsing.filter import ByName, Each, Fields, Kind

TEXT = Kind.TEXT
WHOLE = Kind.WHOLE
SWITCH = Kind.SWITCH
TEXTS = Kind.TEXTS
_ADDRESSES = ByName(Fields(Address=TEXT, Port=WHOLE))
_WEIGHTS = Fields(Passing=WHOLE, Warning=WHOLE)
_CONNECT = Fields(Native=SWITCH)
_PORTS = Each(Fields(Name=TEXT, Port=WHOLE, Default=SWITCH))
#: Current Consul has these on nodes, services and checks. They are always empty here, as in its community edition.
_TENANCY = Fields(Namespace=TEXT, Partition=TEXT, PeerName=TEXT)
_LOCALITY = Fields(Region=TEXT, Zone=TEXT)
_GATEWAY = Fields(Mode=TEXT)
UPSTREAM_FIELDS = Fields(
    DestinationType=TEXT,
    DestinationNamespace=TEXT,
    DestinationPartition=TEXT,
    DestinationPeer=TEXT,
    DestinationName=TEXT,
    Datacenter=TEXT,
    LocalBindAddress=TEXT,
    LocalBindPort=WHOLE,
    LocalBindSocketPath=TEXT,
    LocalBindSocketMode=TEXT,
    MeshGateway=_GATEWAY,
)
_EXPOSED = Fields(ListenerPort=WHOLE, Path=TEXT, LocalPathPort=WHOLE, Protocol=TEXT, ParsedFromCheck=SWITCH)
PROXY_FIELDS = Fields(
    DestinationServiceName=TEXT,
    DestinationServiceID=TEXT,
    LocalServiceAddress=TEXT,
    LocalServicePort=WHOLE,
    Mode=TEXT,
    TransparentProxy=Fields(OutboundListenerPort=WHOLE, DialedDirectly=SWITCH),
    LocalServiceSocketPath=TEXT,
    Upstreams=Each(UPSTREAM_FIELDS),
    MeshGateway=_GATEWAY,
    Expose=Fields(Checks=SWITCH, Paths=Each(_EXPOSED)),
)
NODE_FIELDS = _TENANCY | Fields(
    Locality=_LOCALITY,
    ID=TEXT,
    Node=TEXT,
    Address=TEXT,
    Datacenter=TEXT,
    TaggedAddresses=ByName(TEXT),
    Meta=ByName(TEXT),
)
SERVICE_FIELDS = _TENANCY | Fields(
    Locality=_LOCALITY,
    Kind=TEXT,
    ID=TEXT,
    Service=TEXT,
    Tags=TEXTS,
    Address=TEXT,
    TaggedAddresses=_ADDRESSES,
    Meta=ByName(TEXT),
    Port=WHOLE,
    Ports=_PORTS,
    SocketPath=TEXT,
    Weights=_WEIGHTS,
    EnableTagOverride=SWITCH,
    Proxy=PROXY_FIELDS,
    Connect=_CONNECT,
)
CATALOG_SERVICE_FIELDS = _TENANCY | Fields(
    ServiceLocality=_LOCALITY,
    ID=TEXT,
    Node=TEXT,
    Address=TEXT,
    Datacenter=TEXT,
    TaggedAddresses=ByName(TEXT),
    NodeMeta=ByName(TEXT),
    ServiceKind=TEXT,
    ServiceID=TEXT,
    ServiceName=TEXT,
    ServiceTags=TEXTS,
    ServiceAddress=TEXT,
    ServiceTaggedAddresses=_ADDRESSES,
    ServiceWeights=_WEIGHTS,
    ServiceMeta=ByName(TEXT),
    ServicePort=WHOLE,
    ServicePorts=_PORTS,
    ServiceSocketPath=TEXT,
    ServiceEnableTagOverride=SWITCH,
    ServiceProxy=PROXY_FIELDS,
    ServiceConnect=_CONNECT,
)
CHECK_FIELDS = _TENANCY | Fields(
    Interval=TEXT,
    Timeout=TEXT,
    ExposedPort=WHOLE,
    Node=TEXT,
    CheckID=TEXT,
    Name=TEXT,
    Status=TEXT,
    Notes=TEXT,
    Output=TEXT,
    ServiceID=TEXT,
    ServiceName=TEXT,
    ServiceTags=TEXTS,
    Type=TEXT,
)
INSTANCE_FIELDS = Fields(Node=NODE_FIELDS, Service=SERVICE_FIELDS, Checks=Each(CHECK_FIELDS))
INTENTION_FIELDS = Fields(
    ID=TEXT,
    Description=TEXT,
    SourcePeer=TEXT,
    SourcePartition=TEXT,
    DestinationPartition=TEXT,
    SourceNS=TEXT,
    SourceName=TEXT,
    DestinationNS=TEXT,
    DestinationName=TEXT,
    SourceType=TEXT,
    Action=TEXT,
    DefaultAddr=TEXT,
    DefaultPort=WHOLE,
    Meta=ByName(TEXT),
    Precedence=WHOLE,
)
